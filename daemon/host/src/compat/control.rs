//! The released paths of what is now in [`xsan_api`], [`xsan_cluster`], [`xsan_control`] and [`crate::leader`].
#![allow(missing_docs, reason = "hidden aliases")]

pub use xsan_cluster::{error, peers};

pub mod report {
    pub use xsan_api::{MetadataRole, UnopenedDisk};
    pub use xsan_cluster::report::*;
}
pub mod keeper {
    pub use crate::leader::{Leader as Keeper, LeaderState as Memory, start};
    pub use xsan_cluster::report::Reports;
}
pub mod moves {
    pub use crate::compat::storage::carry;
    pub use crate::leader::rebalance::{rebuilt_since, run as plan};
    pub use {xsan_cluster::maps, xsan_control::headroom as room};
}
pub mod repair {
    pub use crate::compat::{serving::orders, storage::scrub};
    pub use xsan_serving::volumes::findings;

    pub mod absence {
        pub use {crate::leader::absence::update as look, xsan_control::absence::*};
    }
    pub mod care {
        pub use crate::leader::repair::run;
        pub use xsan_control::repair::{
            Candidate as Need, Ownership as Seen, RepairQueue as Turns, SilentNodes as Silence,
        };
    }
    pub mod condition {
        pub use xsan_cluster::{redundancy::*, report::*};
    }
    pub mod what_if {
        pub use {xsan_cluster::redundancy::*, xsan_control::what_if::*};
    }
}
pub mod trash {
    pub use xsan_admin::trash::{Deleted, Deletion, delete, restore};

    pub mod emptying {
        pub use {crate::leader::trash::run, xsan_control::trash::*};
    }
}
pub mod problems {
    pub use {xsan_api::text::in_words, xsan_control::health::*};
}
