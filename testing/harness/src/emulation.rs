//! Tells whether this process runs in a guest of the suite `kernels`.

use std::sync::LazyLock;
use std::time::Duration;

/// A word of the guest's kernel command line.
pub(crate) const MARK: &str = "mooseng_test_guest";
/// Emulation slows a program down by about this factor.
const COST: u32 = 10;

pub(crate) fn is_inside() -> bool {
    static IS_INSIDE: LazyLock<bool> = LazyLock::new(|| {
        std::fs::read_to_string("/proc/cmdline")
            .is_ok_and(|line| line.split_whitespace().any(|word| word == MARK))
    });
    *IS_INSIDE
}

/// Adapts a time limit that only ends a hang to the machine that this process runs on.
pub(crate) fn stretched(limit: Duration) -> Duration {
    if is_inside() { limit * COST } else { limit }
}

/// Adapts a number of repetitions likewise.
pub(crate) fn repetitions(count: u32) -> u32 {
    if is_inside() { count.div_ceil(COST) } else { count }
}
