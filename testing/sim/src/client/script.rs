//! A scripted client: performs the steps of a scenario, with the same operations and checks as the random workload.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::Range;
use std::rc::Rc;
use std::task::Poll;

use mooseng_history::NameOp;

use super::shared_data::SharedHandle;
use super::{Client, Expired, Save, Size};
use crate::oracle::{Completion, Op};

/// A client's outstanding steps. The first stays in the queue until it has completed.
pub(crate) type Script = Rc<RefCell<VecDeque<Step>>>;

/// The index of the shared file and of the shared name that scripts use.
const SHARED: usize = 0;

/// An operation of a scripted client.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Changes the private directory.
    Change(Op),
    /// Makes a random change there, often to the content of a file, and pauses briefly.
    AnyChange,
    /// Sends its delegated operations, and answers this request to flush from then on.
    AnswerFlush(u64),
    /// Lists a private directory.
    List,
    /// Reads every copy of a private file.
    ReadBack,
    /// Opens the shared file and keeps it open. The next seven steps open it if necessary.
    Open,
    /// Writes these cells of the shared file, leaving them dirty.
    Write(Range<usize>),
    /// Sends its dirty data without a sync or a commit.
    Send,
    /// Flushes it as `close` does.
    Close,
    /// Syncs it.
    Sync,
    /// Syncs its data.
    DataSync,
    /// Truncates or extends it to the start of this cell.
    Truncate(usize),
    /// Reopens and reads it.
    Read,
    /// Punches these cells of the shared file.
    Punch(Range<usize>),
    /// Checks that its holes have no data.
    CheckHoles,
    /// Releases all write leases.
    ReleaseLeases,
    /// Appends to the journal.
    Append,
    /// Appends so many records to it, each with an `fdatasync`.
    Log(u64),
    /// Writes a new file for a few seconds without a sync, closes it and checks its copies.
    Record,
    /// Runs an operation on the shared name.
    Name(NameOp),
    /// Opens the file with the shared name under a read lease, and uses it a second later.
    OpenLocally,
    /// Creates an open file, unlinks it and uses it.
    CreateAndUnlink,
    /// Sends the list of open files with the next keep-alive, as after a leader change.
    ResendOpenFiles,
    /// Puts the next small files into a new directory.
    NewDirectory,
    /// Creates, writes and closes a small file.
    WriteSmallFile(Size),
    /// Saves a new revision of a document, which needs chunkservers.
    SaveDocument(Save),
    /// Overwrites a part of a stored document.
    RewriteDocument,
    /// Reads every copy of some document.
    ReadDocument,
    /// Writes back its closed files and sends its delegated operations.
    Flush,
    /// Reads the newest small file of another client.
    ReadSmallFile,
    /// Creates or raises the client's counter.
    Increment,
    /// Reads that counter at the client's consistency level.
    ReadOwnCounter,
    /// Reads the newest counter of another client.
    ReadOtherCounter,
    /// Waits for an exclusive lock on the locked file.
    Lock,
    /// Appends to that file, unless the lock is known to be lost.
    WriteLocked,
    /// Releases the lock.
    Unlock,
    /// Takes a random lock, uses it and releases it.
    LockRound,
    /// Changes a tree at random, or takes, clones or removes a snapshot of it.
    UseTree,
    /// Compares that tree and all snapshots with their models.
    CheckTrees,
    /// Removes all such trees and snapshots.
    RemoveTrees,
    /// Removes only the snapshots.
    RemoveSnapshots,
    /// Adds a file to the tree, takes a snapshot, and changes a few of the file's bytes.
    PatchTree,
    /// Adds a file to the tree, and changes a few of its bytes after each of many snapshots.
    RollTree,
    /// Creates the directory that gets a quota.
    CreateLimited,
    /// Makes a random change there.
    UseQuota,
}

impl Client {
    /// Performs steps as they are queued.
    pub(super) async fn run_script(&mut self, script: &Script) -> Result<Infallible, Expired> {
        let mut handle = None;
        loop {
            let next = || script.borrow().front().cloned().map_or(Poll::Pending, Poll::Ready);
            let step = std::future::poll_fn(|_| next()).await;
            self.perform_step(step, &mut handle).await?;
            script.borrow_mut().pop_front();
            self.oracle.borrow_mut().completed += 1;
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each step")]
    async fn perform_step(&mut self, step: Step, handle: &mut Option<SharedHandle>) -> Result<(), Expired> {
        match step {
            Step::Change(op) => self.change_by(op).await?,
            Step::AnyChange => self.any_change().await?,
            Step::AnswerFlush(attempt) => self.answer_flush(attempt).await?,
            Step::List => self.list().await?,
            Step::ReadBack => self.read_back().await?,
            Step::Open => self.opened(handle).await.map(drop)?,
            Step::Write(cells) => {
                let handle = self.opened(handle).await?;
                self.write_cells(SHARED, handle, cells);
            }
            Step::Send => {
                let handle = self.opened(handle).await?;
                self.send_shared(handle).await;
            }
            Step::Close | Step::Sync | Step::DataSync => {
                let how = if matches!(step, Step::Close) { Completion::Closed } else { Completion::Synced };
                let handle = self.opened(handle).await?;
                handle.syncs_data_only = matches!(step, Step::DataSync);
                self.flush_shared(SHARED, handle, how).await?;
            }
            Step::Truncate(cell) => {
                let handle = self.opened(handle).await?;
                self.truncate_shared(SHARED, handle, cell).await?;
            }
            Step::Read => {
                let handle = self.opened(handle).await?;
                self.read_shared(SHARED, handle).await?;
            }
            Step::Punch(cells) => {
                let handle = self.opened(handle).await?;
                self.punch_shared(SHARED, handle, cells).await;
            }
            Step::CheckHoles => {
                let handle = self.opened(handle).await?;
                self.check_holes(handle).await;
            }
            Step::ReleaseLeases => self.release_all_leases().await,
            Step::Append => self.append(0).await?,
            Step::Log(records) => self.append(records).await?,
            Step::Record => self.record(12).await?,
            Step::Name(op) => self.shared_name(SHARED, op).await.map(drop)?,
            Step::OpenLocally => {
                if let Some(inode) = self.shared_name(SHARED, NameOp::Lookup).await? {
                    self.open_locally(inode, (1000, 1000)).await;
                }
            }
            Step::CreateAndUnlink => self.unlinked(0).await?,
            Step::ResendOpenFiles => self.call.process.memory().listed_under = None,
            Step::NewDirectory => self.small_file_dir = None,
            Step::WriteSmallFile(size) => self.write_small_file(size).await?,
            Step::SaveDocument(how) => self.save_document(0, how, Size::Packed).await?,
            Step::RewriteDocument => self.rewrite_document().await?,
            Step::ReadDocument => self.read_document().await,
            Step::Flush => self.flush().await?,
            Step::ReadSmallFile => self.read_small_file(true).await?,
            Step::Lock => self.lock(true).await?,
            Step::WriteLocked => self.write_locked().await,
            Step::Unlock => self.unlock().await?,
            Step::LockRound => self.lock_round().await?,
            Step::UseTree => self.use_tree().await?,
            Step::CheckTrees => self.check_trees().await,
            Step::RemoveTrees => self.remove_trees().await?,
            Step::RemoveSnapshots => self.remove_snapshots().await?,
            Step::RollTree => self.roll_tree().await?,
            Step::PatchTree => self.patch_tree().await?,
            Step::CreateLimited => self.create_limited().await?,
            Step::UseQuota => self.use_quota().await?,
            Step::Increment => self.increment().await?,
            Step::ReadOwnCounter => self.read_counter(self.incarnation).await,
            Step::ReadOtherCounter => self.read_other_counter().await,
        }
        Ok(())
    }

    async fn release_all_leases(&self) {
        for inode in self.call.process.known() {
            self.call.process.release_file_leases(inode).await;
        }
    }

    async fn any_change(&mut self) -> Result<(), Expired> {
        let (overwrites, pause) = self.call.port.rng(|rng| (rng.chance(250), rng.ms(0, 100)));
        if overwrites {
            self.overwrite().await?
        } else {
            self.change().await?
        }
        self.call.port.sleep(pause).await;
        Ok(())
    }

    pub(super) async fn flush(&self) -> Result<(), Expired> {
        self.call.process.flush_closed(None).await.map_err(|_| Expired)?;
        self.call.process.flush_delegated().await.map_err(|_| Expired)
    }

    async fn answer_flush(&mut self, attempt: u64) -> Result<(), Expired> {
        self.call.process.flush_delegated().await.map_err(|_| Expired)?;
        self.oracle.borrow_mut().private[self.incarnation].earlier.clear();
        self.call.process.memory().flushed_attempt = attempt;
        Ok(())
    }

    async fn read_other_counter(&mut self) {
        let writers = self.oracle.borrow().counters.newest(2);
        if let Some(writer) = writers.into_iter().find(|writer| *writer != self.incarnation) {
            self.read_counter(writer).await;
        }
    }

    /// Returns the handle of the shared file, which it opens on first use.
    async fn opened<'a>(
        &mut self,
        handle: &'a mut Option<SharedHandle>,
    ) -> Result<&'a mut SharedHandle, Expired> {
        if handle.is_none() {
            *handle = self.open_shared(SHARED).await?;
        }
        handle.as_mut().ok_or(Expired)
    }
}
