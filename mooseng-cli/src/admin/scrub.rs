//! The scrub status of a chunkserver.

use mooseng_protocol::pb;
use serde::Serialize;

/// The status of the least recently scrubbed disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Scrub {
    /// The scrub period; 0 if scrubbing is disabled.
    pub(crate) period_s: u64,
    /// When the last pass ended or, if none has, when the first began; 0 if none has begun.
    pub(crate) since_unix_s: u64,
    /// Whether every disk has completed a pass.
    pub(crate) complete: bool,
}

impl From<pb::ScrubStatus> for Scrub {
    fn from(status: pb::ScrubStatus) -> Self {
        Self { period_s: status.period_s, since_unix_s: status.since_unix_s, complete: status.complete }
    }
}
