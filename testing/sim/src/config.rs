//! Constants that several kinds of simulated node share.

use std::time::Duration;

use mooseng_types::ClusterId;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

pub(crate) const SECRET: [u8; 32] = [7; 32];

/// A chunkserver's data directories, one per disk.
pub(crate) const ROOTS: [&str; 2] = ["/chunks", "/more"];

/// How long a client may reclaim its session in runs with long outages. Some pauses are longer.
pub(crate) const SESSION_RECLAIM: Duration = Duration::from_secs(30);
