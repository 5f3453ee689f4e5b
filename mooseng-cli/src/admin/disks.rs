//! Asks a chunkserver for its disks and its counters.

use std::time::Duration;

use mooseng_protocol::status::CallError;
use mooseng_protocol::{health, pb, schema};
use serde::Serialize;

use super::Masters;

/// Short, because a sample of the live views waits for its slowest server.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries the chunkserver at `address`, once.
pub(crate) fn probe_server(masters: &Masters, address: &str) -> Result<schema::ListDisksReply, CallError> {
    masters.call_node(
        mooseng_protocol::principal::Role::Chunkserver,
        address,
        &schema::ListDisksRequest {},
        REPLY_TIMEOUT,
    )
}

/// Names the state of a disk: read-write, read-only, draining, removed or failed.
pub(crate) fn disk_state(status: &pb::DiskStatus) -> &'static str {
    match status.state() {
        pb::DiskState::Removed => "removed",
        _ if status.failed => "failed",
        pb::DiskState::Draining => "draining",
        pb::DiskState::ReadOnly => "read-only",
        pb::DiskState::ReadWrite => "read-write",
    }
}

/// How a disk works. A figure is `None` if its server's release does not report it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DiskHealth {
    /// Any of `slow`, `hung` and `containers-skipped`, and at most one of `out-of-inodes`, `refuses-writes` and `full`.
    /// It is empty for a failed disk.
    pub(crate) problems: Vec<&'static str>,
    pub(crate) read_bytes_per_s: Option<u64>,
    pub(crate) written_bytes_per_s: Option<u64>,
    /// The mean duration of a read, write or sync; also `None` while the disk is idle.
    pub(crate) latency_us: Option<u64>,
    /// I/O errors since the server started.
    pub(crate) errors: Option<u64>,
    /// Also `None` if its file system does not count inodes.
    pub(crate) free_inodes: Option<u64>,
}

impl DiskHealth {
    /// Describes the disk with this status, given what its server reports about all disks.
    pub(crate) fn new(status: &pb::DiskStatus, all: &[schema::DiskHealth]) -> Self {
        let reported = all.iter().find(|health| health.path == status.path);
        Self {
            problems: problems(status, reported),
            read_bytes_per_s: reported.map(|health| health.read_bytes_per_s),
            written_bytes_per_s: reported.map(|health| health.written_bytes_per_s),
            latency_us: reported.and_then(|health| health.latency_us),
            errors: reported.map(|health| health.errors),
            free_inodes: reported.and_then(|health| health.free_inodes),
        }
    }
}

fn problems(status: &pb::DiskStatus, reported: Option<&schema::DiskHealth>) -> Vec<&'static str> {
    let mut problems = Vec::new();
    if status.failed {
        return problems;
    }
    if reported.is_some_and(|health| health.slow) {
        problems.push("slow");
    }
    if status.stalled {
        problems.push("hung");
    }
    match reported.map(schema::DiskHealth::shortage) {
        Some(schema::DiskShortage::Inodes) => problems.push("out-of-inodes"),
        Some(schema::DiskShortage::Refused) => problems.push("refuses-writes"),
        _ if health::is_disk_full(status.total_bytes, status.free_bytes) => problems.push("full"),
        _ => {}
    }
    if status.skipped_containers > 0 {
        problems.push("containers-skipped");
    }
    problems
}
