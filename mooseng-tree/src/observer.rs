//! How a caller follows and stops an operation.

/// Receives the notices of an operation, and can stop it. Any thread may call it. `()` does neither.
pub trait Observer: Sync {
    /// Receives a message for the user, about a problem that does not end the operation.
    fn notice(&self, _message: &str) {}

    /// Whether the operation should clean up and fail. It is asked from the start of the copying, for each object.
    fn should_stop(&self) -> bool {
        false
    }
}

impl Observer for () {}
