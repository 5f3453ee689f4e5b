//! Asks a chunkserver for its disks and its counters.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;

use super::Masters;

/// Short, because a sample of the live views waits for its slowest server.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries the chunkserver at `address`, once.
pub(crate) fn probe_server(masters: &Masters, address: &str) -> Result<pb::ListDisksReply, CallError> {
    masters.call_node(
        mooseng_protocol::principal::Role::Chunkserver,
        address,
        &pb::ListDisksRequest {},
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
