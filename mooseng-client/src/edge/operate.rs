//! Runs the operations of a file's core on the caller's thread and performs the actions they request.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{Attr, ChunkIndex, FsError, InodeId};

use super::held_back::SmallFile;
use super::inode::{Entered, Inode};
use super::messages::WriteHow;
use crate::client::Client;
use crate::file::{
    Action, At, CommitJob, Event, Flush, GiveBack, InlineJob, LocateJob, Operation, Prepare, SendFull, Step,
    SyncJob, Wish,
};
use crate::session::contents::Content;
use crate::{ClientError, Result, interrupt, lock};

/// Longest wait before the core is polled again, in case a change is not signalled.
pub(crate) const WAIT_MAX: Duration = interrupt::POLL_INTERVAL;
/// How long a background thread works on a file whose servers do not reply.
const SLICE: Duration = Duration::from_secs(1);
/// Threads that help a flush with the syncs of further chunks.
const HELPERS_MAX: usize = 7;

/// How long an operation may wait for servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Patience {
    /// As long as the mount allows, or until the call is interrupted.
    Call,
    /// For a short time, after which a stalled operation fails and keeps its dirty data. Other files need the thread too.
    Slice,
}

/// Whether an action may be abandoned halfway. Any other action could take effect unnoticed, and repeating it would
/// look like a conflict.
fn is_interruptible(action: &Action) -> bool {
    matches!(action, Action::Locate(_) | Action::Grant(_, Wish { nothing_written: true, .. }))
}

impl Client {
    /// Runs an operation to completion.
    pub(crate) fn run<O: Operation>(&self, inode: &Inode, operation: O) -> Result<O::Output> {
        self.run_with(inode, operation, Patience::Call)
    }

    /// Runs an operation until it completes or `patience` runs out.
    pub(crate) fn run_with<O: Operation>(
        &self,
        inode: &Inode,
        operation: O,
        patience: Patience,
    ) -> Result<O::Output> {
        self.run_watched(inode, operation, patience, |_, _| {})
    }

    /// Like `run_with`, but calls `watch` with the operation and the file before each action.
    fn run_watched<O: Operation>(
        &self,
        inode: &Inode,
        mut operation: O,
        patience: Patience,
        mut watch: impl FnMut(&O, &Entered<'_>),
    ) -> Result<O::Output> {
        let mut core = inode.enter(self);
        let mut begun = None;
        loop {
            let now = self.clock.monotonic();
            let spent = now.saturating_sub(*begun.get_or_insert(now));
            match operation.next(&mut core.file, now) {
                Step::Done(result) => {
                    operation.abandon(&mut core.file);
                    return result;
                }
                Step::Wait(until) => {
                    let is_over = patience == Patience::Slice && spent >= SLICE && core.file.is_stalled();
                    if let Err(error) = if is_over { Err(stalled(spent)) } else { interrupt::check() } {
                        operation.abandon(&mut core.file);
                        return Err(error);
                    }
                    core.wait(until.map_or(WAIT_MAX, |until| until.saturating_sub(now)).min(WAIT_MAX));
                }
                Step::Do(action) => {
                    watch(&operation, &core);
                    drop(core);
                    let happened;
                    (core, happened) = self.act(inode, action);
                    if let Err(error) = happened {
                        operation.abandon(&mut core.file);
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Performs an action and reports the result to the core. Called without the core's lock; returns with it held.
    pub(super) fn act<'a>(&'a self, inode: &'a Inode, action: Action) -> (Entered<'a>, Result<()>) {
        let asked = self.next_stamp();
        let event = match is_interruptible(&action) {
            true => self.carry_out(inode.id, action),
            false => interrupt::masked(|| self.carry_out(inode.id, action)),
        };
        let mut core = inode.enter(self);
        let at = At { now: self.clock.monotonic(), asked, told: self.next_stamp() };
        let happened = core.file.happened(event, at);
        (core, happened)
    }

    /// Performs an action. Blocks on servers and holds no lock.
    pub(crate) fn carry_out(&self, inode: InodeId, action: Action) -> Event {
        match action {
            Action::Grant(key, wish) => {
                Event::Granted(key, self.masters.grant_write(inode, key.index, &wish))
            }
            Action::Prepare(key, grant, step) => {
                let done = match &step {
                    Prepare::Cut(length) => self.chunks.truncate(&grant, *length),
                    Prepare::Fill(content) => self.chunks.write(&grant, 0, content, WriteHow::default()),
                };
                Event::Prepared(key, grant, done)
            }
            Action::Write(job) => {
                let how = WriteHow { sync: false, continues: job.continues, exists: job.exists };
                let done = self.chunks.write(&job.grant, job.offset_in_chunk(), &job.piece.data, how);
                Event::Wrote(job, done)
            }
            Action::Adopt(job) => {
                let how = WriteHow { sync: job.durable, continues: job.continues, exists: job.exists };
                let done = self.chunks.write(&job.grant, 0, &[], how);
                Event::Synced(job, done)
            }
            Action::Sync(job) => self.carry_out_sync(job),
            Action::WriteInline(job) => self.write_inline(inode, job),
            Action::Commit(job) => {
                let done = self.commit(inode, &job);
                Event::Committed(job, done)
            }
            Action::ReleaseLeases(job) => {
                let indexes: Vec<_> = job.leases.iter().map(|key| key.index).collect();
                Event::Released(job, self.masters.release_leases(inode, &indexes))
            }
            Action::Locate(job) => {
                let found =
                    self.content_at_hand(inode, &job).map_or_else(|| self.masters.locate(inode, &job), Ok);
                Event::Located(job, found)
            }
            Action::SetSize(change) => {
                Event::SizeSet(self.masters.set_attr(inode, change).map(|told| told.attr))
            }
        }
    }

    /// Returns the content that arrived with the file's name, if the file has not changed since.
    fn content_at_hand(&self, inode: InodeId, job: &LocateJob) -> Option<Content> {
        let known = self.known(inode).filter(|_| job.first.raw() == 0)?;
        let attr = Some(known.enter(self)).filter(|core| core.may_be_forgotten())?.seen()?;
        lock(&self.masters.contents).take(&attr, self.clock.monotonic())
    }

    /// Writes inline, together with any attributes that wait for the content.
    fn write_inline(&self, inode: InodeId, job: InlineJob) -> Event {
        let Some(known) = self.known(inode) else {
            let done = self.masters.write_inline(inode, &job, None, || None);
            return Event::WroteInline(job, done);
        };
        let change = known.enter(self).new.begin();
        let seen = known.enter(self).seen();
        // Evaluated for each attempt, because the session may lapse while the request waits.
        let expected = || known.enter(self).file.expected_version();
        let (job, done) =
            match seen.filter(|seen| seen.content_version == 0 && self.masters.take_late_changes()) {
                Some(seen) if job.append.is_none() => {
                    let file = SmallFile { inode, job, seen, change };
                    let saved = self.masters.save_small(std::iter::once(&file));
                    let done = match saved.and_then(|mut answers| answers.swap_remove(0)) {
                        // Another client wrote first. A program is still waiting for this write, so it is ordered after
                        // that one.
                        Err(error) if error.is(FsError::Stale) && !self.held_back.holds(inode) => {
                            self.masters.write_inline(inode, &file.job, change, expected)
                        }
                        done => done,
                    };
                    (file.job, done)
                }
                _ => {
                    let done = self.masters.write_inline(inode, &job, change, expected);
                    (job, done)
                }
            };
        if change.is_some() {
            known.enter(self).new.end(done.is_ok());
            known.wake();
        }
        Event::WroteInline(job, done)
    }

    /// Commits data that the chunkservers have. The new content must never be visible with the old attributes.
    fn commit(&self, inode: InodeId, job: &CommitJob) -> Result<Attr> {
        let Some(known) = self.known(inode) else { return self.masters.commit_write(inode, &job.commit) };
        let together = {
            let mut core = known.enter(self);
            let is_new = core.file.seen().is_some_and(|attr| attr.content_version == 0);
            let may = is_new && !core.new.is_sending() && self.masters.take_late_changes();
            core.seen().filter(|_| may).map(|seen| (seen.ctime, core.new.begin()))
        };
        let Some((made, change)) = together else {
            self.send_attributes_once(&known)?;
            return self.masters.commit_write(inode, &job.commit);
        };
        let done = self.masters.commit_new(inode, &job.commit, made, change);
        if change.is_some() {
            known.enter(self).new.end(done.is_ok());
            known.wake();
        }
        done
    }

    fn carry_out_sync(&self, job: SyncJob) -> Event {
        let done = self.chunks.sync(&job.grant);
        Event::Synced(job, done)
    }

    /// Makes everything written before the call visible to all clients; with `durable`, with the guarantees of `fsync`.
    /// Helper threads sync several chunks in parallel.
    pub(crate) fn flush_and_commit(self: &Arc<Self>, inode: &Arc<Inode>, durable: bool) -> Result<()> {
        self.flush_with(inode, durable, Patience::Call)
    }

    /// Flushes and commits with a limit on the wait.
    pub(crate) fn flush_with(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        durable: bool,
        patience: Patience,
    ) -> Result<()> {
        let (flush, go_alone) = {
            let mut core = inode.enter(self);
            core.new.shown();
            let go_alone =
                !core.new.is_told() && !core.file.goes_inline() && !self.masters.take_late_changes();
            (Flush::new(&core.file, durable, self.clock.monotonic()), go_alone)
        };
        let (mut is_told, mut helped) = (!go_alone, false);
        let flushed = self.run_watched(inode, flush, patience, |flush, core| {
            if !is_told && core.file.has_servers() {
                is_told = true;
                // Send the attributes while the content goes to the chunkservers. Any still unsent are sent before the
                // commit.
                let (client, inode) = (Arc::clone(self), Arc::clone(inode));
                self.flushers.try_submit(move || drop(client.send_attributes_once(&inode)));
            }
            let helpers = flush.helpers(&core.file).min(HELPERS_MAX);
            if helped || helpers == 0 {
                return;
            }
            helped = true;
            for _ in 0..helpers {
                let (client, inode, flush) = (Arc::clone(self), Arc::clone(inode), flush.clone());
                // If the queue is full, the caller does the work alone. The caller also sees any error.
                self.flushers.try_submit(move || drop(client.run_with(&inode, flush, Patience::Slice)));
            }
        });
        flushed.and(self.send_attributes(inode))
    }

    /// Sends full pieces in the background.
    pub(crate) fn kick(self: &Arc<Self>, inode: &Arc<Inode>) {
        let (client, inode) = (Arc::clone(self), Arc::clone(inode));
        // A full queue means that the threads are busy. The next flush, which a waiting writer also starts, sends the
        // rest. The file records any errors.
        self.flushers.try_submit(move || drop(client.run(&inode, SendFull)));
    }

    /// Releases all write leases.
    pub(crate) fn give_back(&self, inode: &Inode) -> Result<()> {
        self.give_back_with(inode, Patience::Call)
    }

    /// Releases all write leases, with a limit on the wait.
    pub(super) fn give_back_with(&self, inode: &Inode, patience: Patience) -> Result<()> {
        let now = self.clock.monotonic();
        let give_back = GiveBack::new(&mut inode.enter(self).file, None, now);
        self.run_with(inode, give_back, patience)
    }

    /// Releases a recalled write lease. Returns `false` if that is not possible yet.
    pub(crate) fn give_back_recalled(&self, inode: &Inode, index: ChunkIndex) -> Result<bool> {
        let now = self.clock.monotonic();
        let give_back = GiveBack::recalled(&mut inode.enter(self).file, index, now);
        give_back
            .map_or(Ok(false), |give_back| self.run_with(inode, give_back, Patience::Slice).map(|()| true))
    }
}

fn stalled(spent: Duration) -> ClientError {
    let after_ms = u64::try_from(spent.as_millis()).unwrap_or(u64::MAX);
    ClientError::GaveUp {
        what: "write-back",
        after_ms,
        last: "a server does not answer, or another client holds the lease".into(),
    }
}
