//! How long a lease lasts, for its holder and for the leader.

use std::time::Duration;

/// How long a client may use its read leases after sending a resume that succeeded.
pub(crate) const TERM: Duration = Duration::from_secs(2);

/// How long the leader honors read leases after that resume arrived. This allows clock rates to differ by a fifth.
pub(crate) const FENCE: Duration = Duration::from_millis(2500);
