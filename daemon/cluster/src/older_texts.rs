//! The only place that derives a cause from the message of another host. Releases up to 0.2.0 send nothing else.
//!
//! Those hosts parse the same texts in our messages, so they must stay while a cluster can have such hosts.

use crate::wait_cause::WaitCause;

/// The cause in the reason for which a volume waits.
pub(crate) fn wait_cause(reason: &str) -> Option<WaitCause> {
    let endings = [
        ("no space left in the pool", WaitCause::NoSpace),
        ("its pool is full, and is being searched for garbage", WaitCause::Reclaiming),
        ("its newest writes cannot be read back", WaitCause::Stranded),
        ("required shards are reachable", WaitCause::TooFewShards),
    ];
    endings.into_iter().find(|(ending, _)| reason.ends_with(ending)).map(|(_, cause)| cause)
}

/// Whether a failure without a kind is that of a request to a former owner.
#[must_use]
pub fn is_from_former_owner(message: &str) -> bool {
    message == "the volume has just moved to another node; try again"
}

/// Whether a host has refused a join because it does not know a field of the request.
#[must_use]
pub fn is_unknown_request(message: &str) -> bool {
    message.contains("cannot parse the request")
}

#[cfg(test)]
mod tests {
    use super::*;
    use lsm_block::StoreError;
    use lsm_block::volume::{FREEING_SPACE, STRANDED};

    #[test]
    fn older_hosts_still_recognize_the_reasons_of_this_release() {
        let too_few = format!("1 read waits: {}", StoreError::TooFew { found: 1, needed: 2 });
        let causes = [&StoreError::NoSpace.to_string(), FREEING_SPACE, STRANDED, &too_few].map(wait_cause);
        let expected = [WaitCause::NoSpace, WaitCause::Reclaiming, WaitCause::Stranded, WaitCause::TooFewShards];
        assert_eq!(causes, expected.map(Some));
    }
}
