//! Tests of the commands and the client library against real daemons on loopback. They need no mount and no privilege.

#![expect(
    clippy::unwrap_used,
    reason = "tests; the exemption of clippy.toml does not reach functions beside them"
)]

mod cluster;
mod escape;
mod event_paths;
mod host;
mod local_cluster;
mod remedies;
