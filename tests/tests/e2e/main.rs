//! The promises of XSAN, kept by the real program: `xsan dev` as a process, its command line, its NBD socket.
//!
//! They drive the programs that `cargo build --workspace --all-targets` has put beside them. `XSAN_BIN` names another one, a release;
//! `XSAN_CANARY_BIN` one in the place of `xsan-canary`, which breaks rules and meets faults of the machine. `XSAN_TEST_ROUNDS` scales
//! what repeats itself, `XSAN_TEST_SEED` repeats a run's random choices, `XSAN_TEST_KEEP` keeps the directory of a failed test.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these tests drive the real program on the real machine, with its clock, files and sockets"
)]

mod absence;
mod access;
mod addresses;
mod all_guests;
mod attachments;
mod audit;
mod automation;
mod backup_locks;
mod backup_schedules;
mod backup_serve;
mod backups;
mod bench;
mod cache;
mod certificates;
mod classes;
mod clients;
mod clocks;
mod cold;
mod cold_readers;
mod commands;
mod confinement;
mod console;
mod crash;
mod damage;
mod devices;
mod disks;
mod encryption;
mod fencing;
mod file_systems;
mod full;
mod give_up;
mod guest_backups;
mod guest_restores;
mod guests;
mod health;
mod homes;
mod hosts;
mod idle;
mod images;
mod installation;
mod instant;
mod late_disks;
mod limits;
mod linear;
mod links;
mod living;
mod lost;
mod manual;
mod mapping;
mod marks;
mod memory;
mod metrics;
mod moves;
mod nodes;
mod notifications;
mod objects;
mod outage_writes;
mod outages;
mod policies;
mod power;
mod power_cuts;
mod proxmox;
mod qemu;
mod recover;
mod recoveries;
mod reference;
mod remote;
mod replicas;
mod replicated_guests;
mod replication;
mod restart;
mod returns;
mod reverse_proxy;
mod routine;
mod s3;
mod salvage;
mod shutdown;
mod silent_loss;
mod snapshot_space;
mod snapshots;
mod space;
mod space_reservations;
mod space_usage;
mod standby;
mod stored;
mod strangers;
mod support;
mod survival;
mod telemetry;
mod tools;
mod trash;
mod upgrade;
mod values;
mod virt;
mod virtio;
mod volumes;
mod witness;
mod workers;
