//! Limits on stall times in tests. They depend on the machine, so only `cargo xtask bench --suite stalls` enforces them.

use std::time::Duration;

/// A call that exceeds its target by this much hangs, on any machine.
const HANG: Duration = Duration::from_secs(60);

/// Fails if a call took `target` or longer in that benchmark, or if it hung.
#[track_caller]
pub fn assert_below(took: Duration, target: Duration) {
    let limit = if std::env::var_os("MOOSENG_TEST_TIMED").is_some() { target } else { target + HANG };
    assert!(took < limit, "the call took {took:?}, and the limit is {limit:?}");
}
