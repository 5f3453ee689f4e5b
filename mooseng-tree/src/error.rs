//! The error of the public functions.

/// A failed operation. Its sources lead from the object to the cause.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(pub(crate) anyhow::Error);

impl Error {
    /// Whether the [`crate::Observer`] has stopped the operation.
    pub fn is_interrupted(&self) -> bool {
        self.0.is::<Interrupted>()
    }

    /// Whether the masters cannot do the work now, so that it needs a mount.
    pub fn needs_mount(&self) -> bool {
        self.0.is::<NeedsMount>()
    }

    /// Returns the cause if it has this type, such as [`std::io::Error`] or [`mooseng_admin::Error`].
    pub fn downcast_ref<E: std::error::Error + Send + Sync + 'static>(&self) -> Option<&E> {
        self.0.downcast_ref()
    }
}

/// Whether an error is `EPERM` or `EACCES`.
pub(crate) fn is_denied(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|cause| cause.kind() == std::io::ErrorKind::PermissionDenied)
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(crate) struct Interrupted;

#[derive(Debug, thiserror::Error)]
#[error(
    "this needs a path on a mount: below format version 21, in a shared directory, and until a restore of the masters is confirmed"
)]
pub(crate) struct NeedsMount;

#[cfg(test)]
mod tests {
    use std::io;

    use anyhow::anyhow;

    use super::*;

    #[test]
    fn cause_survives_context() {
        let error = Error(anyhow!(io::Error::other("full")).context("copy a"));
        assert!(error.downcast_ref::<io::Error>().is_some() && !error.is_interrupted());
        assert_eq!(format!("{:#}", anyhow!(error)), "copy a: full");
        assert!(Error(anyhow!(Interrupted).context("copy a")).is_interrupted());
    }
}
