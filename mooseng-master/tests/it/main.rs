//! Integration tests of masters with real sockets and files.
#![expect(clippy::unwrap_used, reason = "a test's panic is its verdict")]

mod cache;
mod cells;
mod door;
mod facade;
mod failover;
mod group;
mod recover;
mod strangers;
mod world;
