//! Complete daemons on modelled disks and links: how long background jobs take, and what guests notice.
//! README.md defines the model, the bound and the rows of the table.

mod account;
mod bound;
mod cluster;
mod disk;
mod guests;
mod jobs;
mod journal_class;
mod ledger;
mod profile;
mod queue;
mod switch;
mod table;
mod tenants;
mod write_paths;

pub use account::{Account, Load};
pub use bound::Limit;
pub(super) use cluster::Rack;
pub(super) use disk::ModelDisk;
pub use guests::Latencies;
pub use jobs::Job;
pub use journal_class::{ClassRow, compare_classes};
pub use profile::{Cache, DiskProfile, LinkProfile, Mechanics};
pub(super) use switch::Switch;
pub use table::{ImageStore, Row, Selection, Variant, measure};
pub use tenants::{TenantRow, compare_isolation, measure_isolation};
pub use write_paths::{PathRow, compare_write_paths};
