//! Integration tests of masters with real sockets and files.
#![expect(clippy::unwrap_used, reason = "a test's panic is its verdict")]

mod authentication;
mod cache;
mod cells;
mod certificates;
mod cluster;
mod connections;
mod facade;
mod failover;
mod group;
mod hosting;
mod moves;
mod recover;
mod rpc_metrics;
mod slowness;
