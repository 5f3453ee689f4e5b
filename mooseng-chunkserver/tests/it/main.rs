//! Whole chunkservers on the loopback interface, with a scripted client and a scripted master.
#![expect(clippy::unwrap_used, reason = "tests; the lint knows only functions marked as such")]

mod chain;
mod descriptors;
mod faults;
mod fetch;
mod lend;
mod master;
mod parts;
mod program;
mod quarantine;
mod salvage;
mod silence;
mod strangers;
mod support;
mod verify;
