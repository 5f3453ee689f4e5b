//! Checks that cannot run on this machine. A run reports them, and fails because of them under `CI=true`.

use parking_lot::Mutex;

static REASONS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records that this process omits a check. Its suite then counts as skipped, even if the other checks pass.
pub(crate) fn note(reason: impl Into<String>) {
    let reason = reason.into();
    println!("skipping a check: {reason}");
    REASONS.lock().push(reason);
}

/// Returns the recorded reasons, if there are any.
pub(crate) fn noted() -> Option<String> {
    Some(REASONS.lock().join("; ")).filter(|reasons| !reasons.is_empty())
}

/// Whether a skipped check fails the run.
pub(crate) fn is_forbidden() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}
