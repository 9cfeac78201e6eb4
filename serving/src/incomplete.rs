//! Only its writer may open an incomplete volume (RFC 0049).

use raft_meta::MetaState;
use std::time::Duration;
use xsan_api::TOKEN_SEPARATOR;
use xsan_cluster::Member;
use xsan_gateway::OpenError;

/// How long a client waits for the newest metadata before it is refused.
const NEWEST_FOR: Duration = Duration::from_secs(5);

/// An export name without the writer's token.
pub(crate) fn without_token(export: &str) -> &str {
    export.split_once(TOKEN_SEPARATOR).map_or(export, |(name, _)| name)
}

/// Refuses an export name unless it has the token of the volume's mark, or neither exists.
pub(crate) fn check(view: &MetaState, export: &str) -> Result<(), OpenError> {
    let name = without_token(export);
    let mark = view.volume_named(name).and_then(|volume| view.incomplete(volume.id));
    match mark {
        None if name == export => Ok(()),
        None => Err(OpenError::NotFound),
        Some(mark) if export == format!("{name}{TOKEN_SEPARATOR}{}", mark.token) => Ok(()),
        Some(mark) => Err(OpenError::Unavailable(format!(
            "volume {name} is incomplete: its {} has not finished; see `xsan volume stat {name}`",
            mark.operation
        ))),
    }
}

/// Like [`check`], before a volume is opened. Returns the name without the token.
pub(crate) async fn admit(member: &Member, export: &str) -> Result<String, OpenError> {
    if check(&member.view(), export).is_err() {
        // The mark may have just been set or removed through another host.
        member.env.timeout(NEWEST_FOR, member.newest_view()).await;
        check(&member.view(), export)?;
    }
    Ok(without_token(export).to_owned())
}
