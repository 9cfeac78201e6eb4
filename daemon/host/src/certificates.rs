//! Rotates this node's certificate on request, and refuses the replaced certificates of other nodes
//! (docs/design/security.md#node-certificates).

use crate::join::identity::Identity;
use raft_meta::{Consensus, MetaState};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::certificates::Generations;
use xsan_cluster::events::News;
use xsan_cluster::maps::node_name;
use xsan_cluster::{ClusterError, Member};
use xsan_wire::{Ca, IdentityError, NodeKey, Tls};

const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Applies the minimum generations of `view`. A node whose record cannot be decoded is refused.
pub(crate) fn enforce(tls: &Tls, identity: &Identity, view: &MetaState) {
    let minimum = |node| Generations::of(view, &identity.authority, node).map_or(u64::MAX, |known| known.minimum);
    let minimums = view.nodes.keys().map(|&node| (node, minimum(node)));
    tls.set_minimum_generations(minimums.filter(|(_, minimum)| *minimum > 0).collect());
}

/// Rotates the certificate of this node.
pub(crate) struct Rotator {
    pub member: Member,
    pub tls: Arc<Tls>,
    /// The content of `identity.json` in `dir`.
    pub identity: Identity,
    pub dir: PathBuf,
}

impl Rotator {
    /// Follows the metadata until its replica ends. `publish` receives events.
    pub async fn run(mut self, publish: impl Fn(News)) {
        let (mut applied, mut last_error) = (self.member.group.subscribe(), String::new());
        loop {
            applied.borrow_and_update();
            let result = self.rotate_if_due().await;
            let name = node_name(&self.member.view(), self.identity.node);
            let event = |kind: &str, text: &str| vec![(kind.to_owned(), name.clone(), format!("node {name} {text}"))];
            match result {
                Ok(true) => publish(event("certificate_rotated", "has a new certificate; its old one is refused")),
                Ok(false) => {}
                Err(error) => {
                    if last_error != error.to_string() {
                        last_error = error.to_string();
                        publish(event("certificate_failed", &format!("cannot rotate its certificate yet: {error}")));
                    }
                    self.member.env.sleep(RETRY_AFTER).await;
                    continue;
                }
            }
            last_error.clear();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns whether it completed a rotation. Every step can be repeated after a crash.
    async fn rotate_if_due(&mut self) -> Result<bool, ClusterError> {
        let (view, node) = (self.member.view(), self.identity.node);
        let known = Generations::of(&view, &self.identity.authority, node)?;
        if known.minimum.min(self.tls.generation()) >= known.requested {
            return Ok(false);
        }
        let identity = match self.tls.generation() < known.requested {
            true => self.renewed(&view, known.requested)?,
            // A crash may have interrupted the write, so it is made durable again before the old certificate is refused.
            false => self.identity.clone(),
        };
        let (tls, dir) = (identity.tls(&self.member.env)?, self.dir.clone());
        self.identity = self.member.env.blocking(move || identity.write(&dir).map(|()| identity)).await?;
        self.tls.replace_certificate(&tls);
        let (generation, rotated_millis) = (tls.generation(), self.member.env.wall_millis());
        let authority = &self.identity.authority;
        let confirmed = self.member.transact(|view, transaction| {
            let mut known = Generations::of(view, authority, node)?;
            if known.minimum < generation {
                (known.minimum, known.rotated_millis) = (generation, rotated_millis);
                known.put(view, transaction, node);
            }
            Ok(!transaction.is_empty())
        });
        confirmed.await
    }

    fn renewed(&self, view: &MetaState, generation: u64) -> Result<Identity, ClusterError> {
        let invalid = |error: IdentityError| ClusterError::Invalid(error.to_string());
        let authority = view.hosts.authority.as_ref().filter(|known| known.certificate == self.identity.authority);
        let Some(authority) = authority else {
            return Err(ClusterError::Invalid("its metadata lacks the cluster's certificate authority".to_owned()));
        };
        let ca = Ca::from_pem(view.cluster, &authority.key, &authority.certificate).map_err(invalid)?;
        let key = NodeKey::new().map_err(invalid)?;
        let certificate = ca.issue_generation(self.identity.node, key.public(), generation).map_err(invalid)?;
        Ok(Identity { certificate, key: key.pem(), ..self.identity.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Transaction;
    use xsan_types::{ClusterId, NodeId};

    #[test]
    fn the_record_has_its_specified_bytes_and_does_not_outlive_its_authority() {
        let (mut state, mut transaction) = (MetaState::new(ClusterId(1), false), Transaction::default());
        let mut known = Generations::of(&state, "123456789", NodeId(7)).expect("absent");
        (known.minimum, known.requested, known.rotated_millis) = (2, 3, 1000);
        assert_eq!(postcard::to_vec(&known).expect("encoded"), [0x83, 0xa5, 0x9a, 0x98, 0x0e, 2, 3, 0xe8, 7]);
        known.put(&state, &mut transaction, NodeId(7));
        state.apply(&transaction.into()).expect("applied");
        assert_eq!(Generations::of(&state, "123456789", NodeId(7)).expect("stored"), known);
        assert_eq!(Generations::of(&state, "the CA after a recovery", NodeId(7)).expect("ignored").minimum, 0);
    }
}
