//! Results that no program has received, because the request was abandoned or came from the kernel's write-back.
//!
//! The client reports a loss once. If the request that got the report was abandoned, the next one must get it again.

use ahash::HashMap;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use crate::common::ledger::{Record, Risks};
use crate::{ClientError, Result};

/// Directories and closed handles with an error. Further errors are reported for their cell or the mount only.
const SCOPES_MAX: usize = 4096;

/// What a sync covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Scope {
    Handle(u64),
    /// A handle that has been closed. A sync of the mount includes it.
    Closed(u64),
    Directory(InodeId),
    Cell(CellId),
    /// Includes all cells.
    Mount,
}

/// The unreported results. Those of a handle are dropped when it is released.
#[derive(Debug, Default)]
pub(crate) struct Unreported {
    errors: Mutex<HashMap<Scope, ClientError>>,
    /// By handle, the data of an abandoned append that succeeded.
    appends: Mutex<HashMap<u64, Vec<u8>>>,
}

impl Unreported {
    /// Keeps an error for the next sync of `scope`.
    pub(crate) fn keep(&self, scope: Scope, error: ClientError) {
        if matches!(error, ClientError::Interrupted) {
            return;
        }
        let mut errors = self.errors.lock();
        let scope = match scope {
            Scope::Directory(inode) if errors.len() >= SCOPES_MAX => Scope::Cell(inode.cell()),
            Scope::Closed(_) if errors.len() >= SCOPES_MAX => Scope::Mount,
            scope => scope,
        };
        errors.insert(scope, error);
    }

    /// Returns the error of `scope` and keeps it for the next sync.
    pub(crate) fn peek(&self, scope: Scope) -> Result<()> {
        self.errors.lock().get(&scope).cloned().map_or(Ok(()), Err)
    }

    /// Describes the errors of all scopes but open handles. `root` is the root of the mount.
    pub(crate) fn records(&self, root: InodeId) -> Vec<Record> {
        let record = |scope: &Scope| match *scope {
            Scope::Handle(_) => None,
            Scope::Directory(inode) => Risks::FSYNC.of(inode),
            Scope::Cell(cell) => Risks::SYNC.of(cell.root()),
            Scope::Closed(_) | Scope::Mount => Risks::SYNC.of(root),
        };
        self.errors.lock().keys().filter_map(record).collect()
    }

    /// Returns and clears the error of `scope`.
    pub(crate) fn take(&self, scope: Scope) -> Result<()> {
        let mut errors = self.errors.lock();
        let mut error = errors.remove(&scope);
        if scope == Scope::Mount {
            error = errors
                .extract_if(|scope, _| matches!(scope, Scope::Cell(_) | Scope::Closed(_)))
                .fold(error, |first, (_, next)| first.or(Some(next)));
        }
        error.map_or(Ok(()), Err)
    }

    /// Records an append that succeeded after its caller got `EINTR`.
    pub(crate) fn keep_append(&self, handle: u64, data: &[u8]) {
        self.appends.lock().insert(handle, data.to_vec());
    }

    /// Whether this append repeats the one that `keep_append` has recorded, so that its data is in the file already.
    /// The record is removed in either case.
    pub(crate) fn take_append(&self, handle: u64, data: &[u8]) -> bool {
        self.appends.lock().remove(&handle).is_some_and(|appended| appended == data)
    }

    pub(crate) fn release(&self, handle: u64) {
        self.errors.lock().remove(&Scope::Handle(handle));
        self.appends.lock().remove(&handle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Loss;

    #[test]
    fn loss_reaches_next_sync_of_its_scope_once() {
        let unreported = Unreported::default();
        unreported.keep(Scope::Handle(1), Loss::LeaseTaken.into());
        unreported.keep(Scope::Handle(1), ClientError::Interrupted);
        assert!(unreported.take(Scope::Handle(2)).is_ok());
        assert!(unreported.peek(Scope::Handle(1)).is_err());
        assert!(matches!(unreported.take(Scope::Handle(1)), Err(ClientError::Lost(_))));
        assert!(unreported.take(Scope::Handle(1)).is_ok());
    }

    #[test]
    fn loss_in_a_cell_reaches_its_sync_or_the_mounts() {
        let unreported = Unreported::default();
        let cell = |id| Scope::Cell(CellId::from_raw(id));
        for id in 1..=3 {
            unreported.keep(cell(id), Loss::LeaseTaken.into());
        }
        assert!(unreported.take(cell(4)).is_ok());
        assert!(unreported.take(cell(1)).is_err());
        assert!(unreported.take(Scope::Mount).is_err());
        assert!(unreported.take(Scope::Mount).is_ok() && unreported.take(cell(3)).is_ok());
    }

    #[test]
    fn only_next_identical_append_is_a_retry() {
        let unreported = Unreported::default();
        unreported.keep_append(1, b"record");
        assert!(!unreported.take_append(2, b"record"));
        assert!(unreported.take_append(1, b"record"));
        assert!(!unreported.take_append(1, b"record"));
        unreported.keep_append(1, b"record");
        assert!(!unreported.take_append(1, b"other"));
        assert!(!unreported.take_append(1, b"record"));
    }
}
