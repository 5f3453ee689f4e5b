//! The result of the check of a confined session's command.

use mooseng_types::FsError;

use super::Command;

/// How an admitted command runs.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Commands that first remove privileges from the object.
    pub(crate) before: Vec<Command>,
    /// What runs in its place, with squashed ids and modes.
    pub(crate) replacement: Option<Command>,
    /// Whether it succeeds without running.
    pub(crate) is_skipped: bool,
}

impl Admission {
    pub(super) fn replacing(command: Option<impl Into<Command>>) -> Self {
        Self { replacement: command.map(Into::into), ..Self::default() }
    }
}

pub(super) fn unchanged(check: Result<(), FsError>) -> Result<Admission, FsError> {
    check.map(|()| Admission::default())
}
