//! How a caller follows and stops an operation.

/// Receives the notices of an operation, and can stop it. Any thread may call it. `()` does neither.
pub trait Observer: Sync {
    /// Receives a message for the user, about a problem that does not end the operation.
    fn notice(&self, _message: &str) {}

    /// Receives the number of objects that are done, and an estimate of all.
    fn progress(&self, _done: u64, _total: Option<u64>) {}

    /// Whether the operation should clean up and fail. A restore goes on without its caller.
    fn should_stop(&self) -> bool {
        false
    }
}

impl Observer for () {}
