//! Write-back errors, kept until a sync or a close has reported them to the writers.
//!
//! Each open file counts the errors reported by `write` and by `fsync` separately, so the next `fsync` repeats an error
//! that a `write` reported. It also repeats one reported by a `close`, because a forked child closes inherited
//! descriptors and ignores the result. A later open starts with the errors that no sync or close has reported, like the
//! kernel's `errseq_t`.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::InodeId;

use crate::ClientError;
use crate::Loss;
use crate::common::ledger::{Record, Risks};
use crate::pure::file::File;

/// Losses of one file are logged at most this often, with a count.
const LOG_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of closed files whose errors are kept. All errors are logged.
const KEPT_MAX: usize = 1 << 16;

/// The errors of one file.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    last: Option<ClientError>,
    count: u64,
    /// The highest error count that a sync or close of the file has reported.
    reported_for_file: u64,
    /// The highest error count that a sync of the whole mount has reported.
    reported_for_mount: u64,
    /// The file lacks data, and no `fsync` has reported it; many programs ignore the result of `close`.
    is_damaged: bool,
    /// The error count at the last log message.
    logged: u64,
    logged_at: Option<Duration>,
}

/// Unreported errors of files that are not open. Such a file is also closed at the masters, because it may have been
/// deleted and its space is needed.
#[derive(Debug, Default)]
pub struct KeptLosses(BTreeMap<InodeId, Losses>);

impl KeptLosses {
    /// Keeps the errors of a file that is about to be evicted.
    pub fn keep(&mut self, file: &mut File) {
        if !file.losses.are_unreported() && !file.losses.is_damaged {
            return;
        }
        if self.0.len() >= KEPT_MAX {
            self.0.pop_first();
        }
        self.0.insert(file.id, std::mem::take(&mut file.losses));
    }

    /// Keeps a loss of an earlier process, which the caller logs and reports for the mount.
    pub(crate) fn inherit(&mut self, inode: InodeId, is_unreported: bool, is_damaged: bool) {
        let last = Some(Loss::Restarted.into());
        let reported_for_file = u64::from(!is_unreported);
        self.0.insert(
            inode,
            Losses {
                last,
                count: 1,
                reported_for_file,
                reported_for_mount: 1,
                is_damaged,
                logged: 1,
                logged_at: None,
            },
        );
    }

    pub(crate) fn records(&self) -> Vec<Record> {
        self.0.iter().filter_map(|(inode, losses)| losses.risks().of(*inode)).collect()
    }

    /// Whether no file has an error.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// As [`File::damage`].
    #[must_use]
    pub fn damage(&self, inode: InodeId) -> Option<ClientError> {
        self.0.get(&inode)?.damage()
    }

    /// Records that the file was truncated to zero.
    pub fn emptied(&mut self, inode: InodeId) {
        if let Some(losses) = self.0.get_mut(&inode) {
            losses.emptied();
        }
    }

    /// As [`File::take_unreported_loss`], for all files.
    pub fn take_unreported(&mut self) -> Option<ClientError> {
        // `last` visits every file, so the errors of all of them count as reported.
        self.0.values_mut().filter_map(Losses::take_unreported).last()
    }

    /// Restores the errors of a file that is cached again.
    pub fn restore(&mut self, file: &mut File) {
        if let Some(losses) = self.0.remove(&file.id) {
            file.losses = losses;
        }
    }
}

/// The error cursor of one open file: how many errors were reported to it.
#[derive(Debug, Clone, Copy, Default)]
pub struct ErrorCursor {
    write: u64,
    sync: u64,
}

/// The system call that can report an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syscall {
    /// `write(2)`: reports the error, and the next sync repeats it.
    Write,
    /// `close(2)` of one descriptor: if others remain, the next sync repeats the error.
    Close,
    /// `fsync(2)`.
    Sync,
}

impl File {
    /// Returns what the end of the process would mean for the file.
    pub(crate) fn risks(&self) -> Risks {
        let is_dirty = !self.is_clean() && !self.owes_only_deferred_commit();
        let is_unsynced = self.options.durable && self.leases.values().any(|lease| lease.is_unsynced());
        let unsaved = if is_dirty {
            Risks::DIRTY | Risks::SYNC
        } else {
            (Risks::FSYNC | Risks::SYNC).when(is_unsynced)
        };
        // The recall of a lease that is already released adds an entry without a grant.
        let is_leased = self.leases.values().any(|lease| lease.grant.is_some() || !lease.closing);
        unsaved | self.losses.risks() | Risks::LEASED.when(is_leased)
    }

    /// Whether the next sync with this cursor fails.
    pub(crate) fn has_error_for(&self, cursor: ErrorCursor) -> bool {
        cursor.sync != self.losses.count
    }
}

impl Losses {
    fn risks(&self) -> Risks {
        Risks::UNREPORTED.when(self.are_unreported())
            | Risks::DAMAGED.when(self.is_damaged)
            | Risks::SYNC.when(self.reported_for_mount.max(self.reported_for_file) < self.count)
    }

    pub(crate) fn note(&mut self, error: impl Into<ClientError>) {
        self.last = Some(error.into());
        self.count += 1;
        self.is_damaged = true;
    }

    pub(crate) fn damage(&self) -> Option<ClientError> {
        if self.is_damaged { self.last.clone() } else { None }
    }

    /// The file was truncated to zero, so it lacks nothing.
    pub(crate) fn emptied(&mut self) {
        self.is_damaged = false;
    }

    /// Returns the last error for a sync of the whole mount, unless a sync or close has reported it already.
    pub(crate) fn take_unreported(&mut self) -> Option<ClientError> {
        let known = self.reported_for_mount.max(self.reported_for_file);
        self.reported_for_mount = self.count;
        if known < self.count { self.last.clone() } else { None }
    }

    /// Returns the initial cursor for a new open file.
    pub(crate) fn begin(&self) -> ErrorCursor {
        ErrorCursor { write: self.count, sync: self.reported_for_file }
    }

    /// Returns the last error if `cursor` has not seen it yet.
    pub(crate) fn report_error(
        &mut self,
        cursor: &mut ErrorCursor,
        syscall: Syscall,
    ) -> Result<(), ClientError> {
        let known = if syscall == Syscall::Write { cursor.write } else { cursor.sync };
        // A sync reports the loss of an earlier client process even if this cursor is past it. One program may sync
        // what another wrote, as PostgreSQL's checkpointer does, and the writer may have exited.
        let is_owed =
            syscall == Syscall::Sync && matches!(self.damage(), Some(ClientError::Lost(Loss::Restarted)));
        if known == self.count && !is_owed {
            return Ok(());
        }
        if syscall != Syscall::Close {
            cursor.write = self.count;
        }
        if syscall == Syscall::Sync {
            cursor.sync = self.count;
            self.is_damaged = false;
        }
        if syscall != Syscall::Write {
            self.reported_for_file = self.count;
        }
        self.last.clone().map_or(Ok(()), Err)
    }

    /// Whether an error has not been reported by any sync or close.
    pub(crate) fn are_unreported(&self) -> bool {
        self.reported_for_file < self.count
    }

    /// Returns the last error and the count since the last log message, if one is due.
    pub(crate) fn take_log(&mut self, now: Duration) -> Option<(&ClientError, u64)> {
        let new = self.count - self.logged;
        if new == 0 || self.logged_at.is_some_and(|at| now.saturating_sub(at) < LOG_EVERY) {
            return None;
        }
        self.logged = self.count;
        self.logged_at = Some(now);
        self.last.as_ref().map(|error| (error, new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Loss;

    #[test]
    fn write_error_is_repeated_once_by_next_sync() {
        let mut losses = Losses::default();
        let mut cursor = losses.begin();
        losses.note(Loss::Interrupted);
        assert!(losses.report_error(&mut cursor, Syscall::Write).is_err());
        assert!(losses.report_error(&mut cursor, Syscall::Write).is_ok(), "later writes succeed");
        assert!(losses.report_error(&mut cursor, Syscall::Sync).is_err());
        assert!(losses.report_error(&mut cursor, Syscall::Sync).is_ok());
    }

    #[test]
    fn close_does_not_consume_error_of_next_sync() {
        let mut losses = Losses::default();
        let mut cursor = losses.begin();
        losses.note(Loss::Interrupted);
        assert!(losses.report_error(&mut cursor, Syscall::Close).is_err());
        assert!(losses.report_error(&mut cursor, Syscall::Close).is_err());
        assert!(
            losses.report_error(&mut losses.begin(), Syscall::Sync).is_ok(),
            "other handles are unaffected"
        );
        assert!(losses.report_error(&mut cursor, Syscall::Sync).is_err());
        assert!(losses.report_error(&mut cursor, Syscall::Close).is_ok(), "the error was reported");
    }

    #[test]
    fn unreported_error_reaches_next_open() {
        let mut losses = Losses::default();
        losses.note(Loss::Interrupted);
        assert!(losses.are_unreported());
        let mut next = losses.begin();
        assert!(losses.report_error(&mut next, Syscall::Write).is_ok());
        assert!(losses.report_error(&mut next, Syscall::Sync).is_err());
        assert!(!losses.are_unreported());
        assert!(losses.report_error(&mut losses.begin(), Syscall::Sync).is_ok());
    }

    #[test]
    fn inherited_damage_fails_one_sync_of_any_handle() {
        for is_unreported in [false, true] {
            let mut kept = KeptLosses::default();
            kept.inherit(InodeId::ROOT, is_unreported, true);
            let losses = kept.0.get_mut(&InodeId::ROOT).unwrap();
            let fails = [Syscall::Close, Syscall::Sync, Syscall::Sync]
                .map(|syscall| losses.report_error(&mut losses.begin(), syscall).is_err());
            assert_eq!(fails, [is_unreported, true, false]);
            assert!(losses.damage().is_none());
        }
    }

    #[test]
    fn loss_log_is_rate_limited() {
        let mut losses = Losses::default();
        let mut logged = Vec::new();
        for ms in 0..2500 {
            losses.note(Loss::NoAnswer);
            logged.extend(losses.take_log(Duration::from_millis(ms)).map(|(_, count)| count));
        }
        assert_eq!(logged, [1, 1000, 1000]);
    }
}
