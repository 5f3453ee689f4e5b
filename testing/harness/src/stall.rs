//! Limits on stall times. They depend on the machine, so only `bench --suite stalls` enforces them.

use std::time::Duration;

/// Set by that benchmark, for the suites and for the crates' tests.
pub(crate) const TIMED_VARIABLE: &str = "MOOSENG_TEST_TIMED";
/// The suites that have such limits.
pub(crate) const SUITES: [&str; 5] = ["bit_rot", "failover", "kill_chunkserver", "regions", "two_mounts"];
/// A call that exceeds its target by this much hangs, on any machine.
const HANG: Duration = Duration::from_secs(60);

/// Returns `target` in the benchmark, and a hang limit in tests.
pub(crate) fn limit(target: Duration) -> Duration {
    if std::env::var_os(TIMED_VARIABLE).is_some() { target } else { target + HANG }
}
