//! Whole chunkservers on the loopback interface, with a scripted client and a scripted master.
#![expect(clippy::unwrap_used, reason = "tests; the lint knows only functions marked as such")]

mod abandoned_reads;
mod authentication;
mod certificates;
mod chain;
mod clone;
mod descriptors;
mod disks;
mod faults;
mod fetch;
mod gathered;
mod late_requests;
mod links;
mod master;
mod program;
mod quarantine;
mod salvage;
mod shards;
mod short_circuit;
mod sizes;
mod slow_peers;
mod small_copies;
mod support;
mod verify;
mod voiding;
