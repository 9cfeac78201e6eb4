//! Which objects roots and drafts need. No I/O.

use crate::format::lock::RECEIPTS;
use crate::format::name::{self, BackupId};
use crate::format::record::{Record, Run};
use crate::index::needs::PackSet;
use std::collections::{BTreeMap, BTreeSet};

/// What must stay.
#[derive(Default)]
pub(crate) struct Needed {
    packs: BTreeMap<BackupId, Vec<PackSet>>,
    runs: BTreeSet<BackupId>,
    /// Their marks stay.
    backups: BTreeSet<BackupId>,
    /// Of these everything: they are being made.
    drafts: BTreeSet<BackupId>,
}

impl Needed {
    pub fn add_root(&mut self, root: &Record) {
        self.add(&root.runs);
        self.backups.insert(root.backup.id);
    }

    pub fn add_draft(&mut self, draft: &Record) {
        self.add(&draft.runs);
        self.drafts.extend(draft.drafts.iter().copied().chain([draft.backup.id]));
    }

    fn add(&mut self, runs: &[Run]) {
        for run in runs {
            self.runs.insert(run.writer);
            for need in &run.needs {
                let sets = self.packs.entry(need.sender).or_default();
                if !sets.contains(&need.packs) {
                    sets.push(need.packs.clone());
                }
            }
        }
    }

    pub fn has(&self, name: &str) -> bool {
        if let Some(id) = name::parse_completed(name).or_else(|| name::parse_id(name, RECEIPTS)) {
            return self.backups.contains(&id);
        }
        if let Some((sender, pack, _)) = name::parse_pack(name) {
            let sets = self.packs.get(&sender).into_iter().flatten();
            return self.drafts.contains(&sender) || sets.into_iter().any(|set| set.contains(pack, pack));
        }
        if let Some((id, _)) = name::parse_damaged(name) {
            return self.backups.contains(&id);
        }
        // What has a name of another form was not written by a backup.
        name::parse_part(name).is_none_or(|writer| self.drafts.contains(&writer) || self.runs.contains(&writer))
    }
}
