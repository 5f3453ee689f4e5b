//! Refuses the truncation with which the kernel rolls back a failed direct write (docs/design/fuse.md).
//!
//! When a direct write beyond the end of a file fails, the kernel truncates the file back to the length that it has
//! cached. If another mount has appended since, this *rollback* would destroy that data. To *raise* the length is to
//! bring the kernel's cached length up to the true one.

use std::collections::HashMap;

use fuser::{FileHandle, OpenAccMode, OpenFlags};
use mooseng_types::Attributes;
use parking_lot::Mutex;

use super::handles::Handles;
use crate::fuse::FuseFs;
use crate::fuse::caches::Kernel;
use crate::fuse::caches::followers::Followers;
use crate::fuse::features::Features;
use crate::fuse::serving::caller::{self, Ids};
use crate::fuse::serving::failed_writes::FailedWrites;
use crate::library::posix::CellFs;
use crate::pure::file::Pages;
use crate::{Client, ClientError, OpenFile, Result};

/// What tells a program's truncation through a handle from a rollback.
#[derive(Debug, Clone, Copy, Default)]
struct WriterHistory {
    /// Whether an open or a write has shown `O_DIRECT`.
    is_direct: bool,
    /// The count of other mounts' changes when the kernel last had the file's true length. `None` if the kernel is not
    /// known to have had it since the open.
    foreign_changes: Option<u64>,
}

/// The history of each writable handle.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<HashMap<FileHandle, WriterHistory>>);

impl Writers {
    /// Adds a handle of an earlier process, which may have left the kernel with any length.
    pub(crate) fn inherit(&self, handle: FileHandle, flags: OpenFlags) {
        self.0
            .lock()
            .insert(handle, WriterHistory { is_direct: is_direct(flags), ..WriterHistory::default() });
    }

    /// Notes the flags of a write, which `fcntl` may have changed since the open.
    pub(crate) fn note_write(&self, handle: FileHandle, flags: OpenFlags) {
        if is_direct(flags) {
            self.0.lock().entry(handle).and_modify(|writer| writer.is_direct = true);
        }
    }

    fn note_truncation(&self, handle: FileHandle, foreign_changes: u64) {
        self.0.lock().entry(handle).and_modify(|writer| writer.foreign_changes = Some(foreign_changes));
    }

    fn history(&self, handle: FileHandle) -> WriterHistory {
        self.0.lock().get(&handle).copied().unwrap_or_default()
    }

    pub(crate) fn close(&self, handle: FileHandle) {
        self.0.lock().remove(&handle);
    }
}

fn is_direct(flags: OpenFlags) -> bool {
    flags.0 & libc::O_DIRECT != 0
}

fn foreign_changes(file: &OpenFile) -> u64 {
    file.inode.lock().file.foreign_changes()
}

/// How to serve a truncation that is not refused.
#[derive(Debug)]
enum Truncation {
    Apply,
    /// It may be a rollback, and must not remove an append that arrives meanwhile.
    OnlyExtend,
}

/// Tells a program's truncation from the kernel's rollback of a failed direct write.
pub(crate) struct RollbackGuard<'a> {
    posix: &'a CellFs,
    client: &'a Client,
    kernel: &'a Kernel,
    files: &'a Handles<OpenFile>,
    writers: &'a Writers,
    failed_writes: &'a FailedWrites,
    followers: &'a Followers,
    features: Features,
}

impl FuseFs {
    pub(crate) fn rollback_guard(&self) -> RollbackGuard<'_> {
        RollbackGuard {
            posix: &self.posix,
            client: &self.client,
            kernel: &self.kernel,
            files: &self.files,
            writers: &self.writers,
            failed_writes: &self.succession.failed_writes,
            followers: &self.followers,
            features: self.features,
        }
    }
}

impl RollbackGuard<'_> {
    /// Returns how an open must treat the kernel's pages. A direct writer needs a length that is certain, which current pages
    /// do not prove: the open that has made them current may have trusted the length, or may not have raised it yet.
    pub(crate) fn pages_for_open(&self, attr: &Attributes, pages: Pages, flags: OpenFlags) -> Pages {
        let can_raise = self.features.raises_length && !self.features.writes_back;
        if !can_raise || !is_direct(flags) || flags.acc_mode() == OpenAccMode::O_RDONLY {
            return pages;
        }
        let mut state = self.kernel.state(attr.inode);
        state.length.drop_assumption();
        if pages == Pages::Right && state.length.old_end(attr.size).is_some() {
            // The pages are current, but the kernel's file may end below the true size.
            Pages::Unknown
        } else {
            pages
        }
    }

    /// Notes whether the open of a writable handle has left the kernel with the file's true length.
    pub(crate) fn add_writer(&self, handle: FileHandle, file: &OpenFile, flags: OpenFlags) {
        let changes = foreign_changes(file);
        let size = file.inode.lock().file.size();
        let is_raised = self.kernel.state(file.inode()).length.old_end(size).is_none();
        // The kernel has the true length of a new file, for which `at_open` is `None`. An existing file must still have
        // the size that the open found. Then a raised length suffices, and without `O_DIRECT` so do current pages.
        let is_current = file.at_open().is_none_or(|(attr, pages)| {
            attr.size == size && (pages == Pages::Right && !is_direct(flags) || is_raised)
        });
        let history =
            WriterHistory { is_direct: is_direct(flags), foreign_changes: is_current.then_some(changes) };
        self.writers.0.lock().insert(handle, history);
    }

    /// Serves a truncation through a handle. It fails with `EINTR` if it may be a rollback that would shorten the file. The
    /// kernel ignores that error, and a program's later attempt takes effect.
    pub(crate) fn truncate(
        &self,
        ids: Ids,
        handle: FileHandle,
        length: u64,
        is_unprivileged: bool,
        apply: impl FnOnce() -> Result<Attributes>,
    ) -> Result<Attributes> {
        let file = self.files.get(handle)?;
        let changes = foreign_changes(&file);
        let attr = match self.classify(handle, &file, length, ids.thread)? {
            Truncation::Apply => apply()?,
            Truncation::OnlyExtend => match self.posix.extend(ids, &file, length, is_unprivileged)? {
                attr if attr.size > length => return Err(self.refuse_until_raised(handle)),
                attr => attr,
            },
        };
        self.writers.note_truncation(handle, changes);
        Ok(attr)
    }

    /// Decides how to serve a truncation, or refuses it as a rollback. The thread's kernel stack decides if it is
    /// readable. Otherwise the first truncation after a failed write counts as a rollback.
    fn classify(&self, handle: FileHandle, file: &OpenFile, length: u64, thread: u32) -> Result<Truncation> {
        let has_failed = self.failed_writes.take(handle);
        if self.features.writes_back {
            return Ok(Truncation::Apply);
        }
        match caller::is_rolling_back(thread) {
            Some(false) => Ok(Truncation::Apply),
            None if !has_failed => self.classify_by_length(handle, file, length),
            Some(true) | None => {
                self.kernel.state(file.inode()).length.doubt();
                Err(ClientError::Interrupted)
            }
        }
    }

    /// Classifies a truncation if the kernel stack is unreadable and no failed write is known. A write that faults
    /// on the program's buffer sends no request, so its rollback shows only as a truncation to the kernel's length.
    fn classify_by_length(&self, handle: FileHandle, file: &OpenFile, length: u64) -> Result<Truncation> {
        let inode = file.inode();
        let history = self.writers.history(handle);
        let kernel_lengths = self.kernel.state(inode).length.begin_truncation();
        // A kernel whose length cannot be raised would be refused forever. Programs without direct I/O expect no refusal.
        let may_be_rollback =
            self.features.raises_length && history.is_direct && kernel_lengths.contains(&length);
        if !may_be_rollback {
            return Ok(Truncation::Apply);
        }
        let attrs = &self.client.attrs;
        if attrs.past_own_change(inode, || attrs.fetch_attr(inode))?.size <= length {
            Ok(Truncation::OnlyExtend)
        } else if history.foreign_changes == Some(foreign_changes(file)) {
            // No other mount has changed the file since the kernel had its true length, so this cuts no foreign data.
            Ok(Truncation::Apply)
        } else {
            Err(self.refuse_until_raised(handle))
        }
    }

    /// Has the kernel's length raised in the background, and returns the error that refuses the truncation.
    fn refuse_until_raised(&self, handle: FileHandle) -> ClientError {
        // This thread must not raise the length: the kernel holds up write-back until the reply.
        self.followers.add_now(handle);
        ClientError::Interrupted
    }
}
