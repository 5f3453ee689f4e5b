//! One step of a job: it goes on with a depth-first walk until its budget is spent.
//!
//! The job's stack has a *frame* for each level of the walk. A job builds a new directory or large file, its *stage*,
//! under a temporary name.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mooseng_types::permission::Actor;
use mooseng_types::quota::Account;
use mooseng_types::{Accessor, AclKind, FileKind, FileName, FsError, InodeId, SYMLINK_MAX, TimeNs};

use crate::codec::v1::row::tree::Fields as _;
use crate::inode::InodeRow;
use crate::key::{self, tree};
use crate::op::{acl, links};
use crate::tables::{Tables, Trees};
use crate::tree_job::{DEPTH_MAX, Frame, FrameKind, Job, ObjectState, Outcome, Phase, Problem, Task, User};

/// The work of one step, which bounds the delay of other commands. A unit is about one row that is read or written.
const BUDGET: usize = 2048;
/// The entries that are listed at a time, and what that costs.
const LISTED_MAX: usize = 128;
const LISTING_COST: usize = 16;
/// Visiting an entry costs one more unit for this many directories above it.
const LEVELS_PER_UNIT: usize = 16;
/// What it costs to add or remove an object, a name or a chunk.
pub(super) const CHANGE_COST: usize = 4;

const STAGE_PREFIX: &str = ".mooseng-";

/// Why a step ends early.
pub(super) enum Halt {
    Failed(FsError),
    /// Sessions hold, as credit, the room under this quota that the next object needs.
    AwaitsCredit(Account),
}

impl From<FsError> for Halt {
    fn from(error: FsError) -> Self {
        Self::Failed(error)
    }
}

/// An entry of the directory that a job lists.
pub(super) struct Entry {
    pub(super) name: FileName,
    pub(super) inode: InodeId,
    pub(super) kind: FileKind,
}

impl Entry {
    pub(super) fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }
}

/// The result of a visit of an entry: the frame to enter, if any.
pub(super) type Visited = Result<Option<Frame>, Halt>;

/// A job during one step.
pub(super) struct Walk<'a> {
    pub(super) tables: &'a mut Tables,
    pub(super) job: &'a mut Job,
    pub(super) stamp: TimeNs,
    /// The number of chunks that this step has shared.
    pub(super) shared_chunks: u32,
    /// Whether directories of a restore's snapshot are in its tree.
    pub(super) in_snapshot: RefCell<BTreeMap<InodeId, bool>>,
    spent: usize,
}

impl User {
    pub(crate) fn actor(&self) -> Option<Actor<'_>> {
        (!self.is_privileged).then_some(Actor::One(Accessor { uid: self.uid, groups: &self.groups }))
    }
}

impl Trees<'_> {
    /// Checks that mode and ACL grant a user the `wanted` permissions.
    pub(crate) fn check_user(
        self,
        user: &User,
        (inode, row): (InodeId, &InodeRow),
        wanted: u16,
    ) -> Result<(), FsError> {
        let Some(actor) = user.actor() else { return Ok(()) };
        let access_acl = acl::get(self.tables, (inode, row), AclKind::Access);
        if actor.permits(&row.attr(inode), access_acl.as_ref(), wanted) {
            Ok(())
        } else {
            Err(FsError::AccessDenied)
        }
    }
}

impl<'a> Walk<'a> {
    pub(super) fn new(tables: &'a mut Tables, job: &'a mut Job, stamp: TimeNs) -> Self {
        Self { tables, job, stamp, shared_chunks: 0, in_snapshot: RefCell::default(), spent: 0 }
    }

    pub(super) fn spend(&mut self, units: usize) {
        self.spent += units;
    }

    pub(super) fn is_restore(&self) -> bool {
        matches!(self.job.wanted.task, Task::Restore { .. })
    }

    /// Returns the name under which the job builds an object.
    pub(super) fn temporary_name(&self) -> Result<FileName, FsError> {
        FileName::parse(format!("{STAGE_PREFIX}{:016x}", self.job.wanted.token).as_bytes())
    }

    /// Whether another running job builds an object under this name.
    pub(super) fn is_stage(&self, name: &FileName) -> bool {
        let digits = str::from_utf8(name.as_bytes()).ok().and_then(|name| name.strip_prefix(STAGE_PREFIX));
        let token = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        token.is_some_and(|token| self.tables.rows.trees.running_jobs.contains_key(&token))
    }

    pub(super) fn object_state(&self, inode: InodeId) -> Option<ObjectState> {
        self.tables.row(&tree::object_state(self.job.wanted.token, inode))
    }

    pub(super) fn put_object_state(&mut self, inode: InodeId, state: &ObjectState) {
        self.spend(1);
        self.tables.rows.put(&tree::object_state(self.job.wanted.token, inode), state.to_row());
    }

    pub(super) fn begin(&mut self, phase: Phase) {
        let directory = self.job.wanted.directory;
        let source = self.job.wanted.task.source();
        let kind = if self.is_restore() { FrameKind::Existing } else { FrameKind::Top };
        self.job.stack = match phase {
            // These phases scan rows, and walk no tree.
            Phase::FindChanges | Phase::Forget | Phase::Ended => Vec::new(),
            _ => vec![Frame::new(kind, source.unwrap_or(directory), directory)],
        };
        self.job.phase = phase;
        self.job.cursor = Vec::new();
    }

    fn next_phase(&self) -> Phase {
        match (self.job.phase, &self.job.wanted.task) {
            (Phase::Check, Task::Remove { .. }) => Phase::Remove,
            (Phase::FindChanges, _) => Phase::Locate,
            (Phase::Check | Phase::Locate, _) => Phase::Copy,
            (Phase::Copy, Task::Restore { .. }) => Phase::Prune,
            (Phase::Copy | Phase::Prune | Phase::Remove | Phase::Discard, _) => Phase::Forget,
            (Phase::Forget | Phase::Ended, _) => Phase::Ended,
        }
    }

    /// Handles what other commands have done since the last step. If a directory on the stack has been renamed or
    /// removed, the walk does not go on in it.
    pub(super) fn resume(&mut self) {
        let Some(bottom) = self.job.stack.first().map(|frame| frame.target) else { return };
        let usable = if self.tables.cells().is_read_only() {
            Err(FsError::ReadOnly)
        } else {
            self.tables.need_live_dir(bottom)
        };
        if let Err(error) = usable {
            self.stop_here(Some(error));
            return self.begin(Phase::Forget);
        }
        let Some(lost) = (1..self.job.stack.len()).find(|level| !self.is_in_place(*level)) else { return };
        self.job.stack.truncate(lost);
        if matches!(self.job.phase, Phase::Copy | Phase::Prune) {
            self.stop(Some(FsError::NotFound));
        }
    }

    /// Whether the object of the frame at this level still has the name under which the walk entered it.
    fn is_in_place(&self, level: usize) -> bool {
        let parent = &self.job.stack[level - 1];
        let frame = &self.job.stack[level];
        let name = if frame.is_staged() { self.temporary_name().ok() } else { parent.last.clone() };
        name.and_then(|name| self.tables.dentry(parent.target, &name))
            .is_some_and(|dentry| dentry.inode == frame.target)
    }

    /// Works until the budget of the step is spent. One long step would delay the requests of all clients.
    pub(super) fn run(&mut self) {
        while self.spent < BUDGET && self.job.phase != Phase::Ended {
            match self.advance() {
                Ok(()) => {}
                Err(Halt::Failed(error)) => self.stop(Some(error)),
                Err(Halt::AwaitsCredit(account)) => {
                    // The leader recalls the credit, and the next step visits the same entry again.
                    self.job.short_of = Some(account);
                    return;
                }
            }
        }
    }

    /// Ends the work and begins to clean up, unless the job is already doing so. The job fails with `error`, or with
    /// `None` is cancelled.
    pub(super) fn stop(&mut self, error: Option<FsError>) {
        if matches!(self.job.phase, Phase::Discard | Phase::Forget | Phase::Ended) {
            return;
        }
        self.stop_here(error);
        let Some(level) = self.job.stack.iter().position(Frame::is_staged) else {
            return self.begin(Phase::Forget);
        };
        // An incomplete copy would otherwise stay forever under its temporary name.
        let parent = self.job.stack[level - 1].target;
        let stage = self.job.stack[level].target;
        let top = Frame { last: self.temporary_name().ok(), ..Frame::new(FrameKind::Top, parent, parent) };
        self.job.stack = vec![top, Frame::new(FrameKind::Removed { is_intact: false }, stage, stage)];
        self.job.phase = Phase::Discard;
    }

    /// Records why the job stops. The outcome is `Done` until then, so only the first reason counts.
    fn stop_here(&mut self, error: Option<FsError>) {
        if self.job.outcome == Outcome::Done {
            self.job.problem = error.map(|error| self.problem(error));
            self.job.outcome = if error.is_some() { Outcome::Failed } else { Outcome::Cancelled };
        }
    }

    /// Records that the entry which is being visited stays as it is.
    pub(super) fn skip_entry(&mut self, error: FsError) {
        if self.job.outcome == Outcome::Done {
            self.job.left += 1;
            if self.job.problem.is_none() {
                self.job.problem = Some(self.problem(error));
            }
        }
    }

    fn problem(&self, error: FsError) -> Problem {
        let names: Vec<&[u8]> =
            self.job.stack.iter().filter_map(|frame| Some(frame.last.as_ref()?.as_bytes())).collect();
        let mut path = names.join(&b'/');
        path.truncate(SYMLINK_MAX);
        Problem { error, path }
    }

    fn advance(&mut self) -> Result<(), Halt> {
        let is_complete = match (self.job.phase, self.job.stack.last().cloned()) {
            (Phase::FindChanges, _) => self.find_changes()?,
            (Phase::Forget, _) => self.forget(),
            (_, Some(frame)) => return self.advance_in(&frame),
            (_, None) => true,
        };
        if is_complete {
            self.begin(self.next_phase());
        }
        Ok(())
    }

    /// Deletes some object states, and returns whether none is left.
    fn forget(&mut self) -> bool {
        let prefix = tree::numbered(tree::OBJECT_STATES, self.job.wanted.token);
        let mut keys = self.tables.rows.collect(&prefix, &self.job.cursor, LISTED_MAX, |key, _| key.to_vec());
        for key in &keys {
            self.tables.rows.delete(key);
        }
        self.spend(keys.len());
        match keys.pop() {
            Some(last) => {
                self.job.cursor = last;
                false
            }
            None => true,
        }
    }

    /// Visits some entries of the innermost frame, or leaves it.
    fn advance_in(&mut self, frame: &Frame) -> Result<(), Halt> {
        if let FrameKind::File { next, content } = frame.kind {
            return self.fill_staged_file(frame, next, content);
        }
        let entries = self.entries(frame);
        self.spend(LISTING_COST);
        if entries.is_empty() {
            self.set_last(None);
            self.leave(frame)?;
            self.job.stack.pop();
        }
        for entry in entries {
            // A deep entry costs more, because its quotas and snapshots are looked up in the directories above.
            self.spend(1 + self.job.stack.len() / LEVELS_PER_UNIT);
            let previous = self.set_last(Some(entry.name.clone()));
            match self.visit(frame, &entry) {
                Ok(None) if self.spent < BUDGET => {}
                Ok(None) => break,
                Ok(Some(inner)) => return self.enter(inner),
                Err(halt) => {
                    // Otherwise the next step would skip the entry that waits for credit.
                    if matches!(halt, Halt::AwaitsCredit(_)) {
                        self.set_last(previous);
                    }
                    return Err(halt);
                }
            }
        }
        Ok(())
    }

    /// Sets the last visited entry of the innermost frame, and returns the previous one.
    fn set_last(&mut self, name: Option<FileName>) -> Option<FileName> {
        std::mem::replace(&mut self.job.stack.last_mut()?.last, name)
    }

    fn enter(&mut self, frame: Frame) -> Result<(), Halt> {
        self.job.stack.push(frame);
        let is_too_deep = self.job.stack.len() > DEPTH_MAX && self.job.phase != Phase::Discard;
        if is_too_deep { Err(FsError::NameTooLong.into()) } else { Ok(()) }
    }

    /// Returns the directory and the name of the innermost frame's object.
    pub(super) fn place_of_frame(&self) -> Option<(Frame, FileName)> {
        let parent = self.job.stack.iter().nth_back(1)?;
        Some((parent.clone(), parent.last.clone()?))
    }

    /// Returns the next entries of a frame.
    fn entries(&self, frame: &Frame) -> Vec<Entry> {
        if frame.kind == FrameKind::Top {
            return Vec::from_iter(self.top_entry(frame));
        }
        let directory = if self.reads_source() { frame.source } else { frame.target };
        let prefix = key::dentries(directory);
        let from = match &frame.last {
            Some(last) => key::after(&key::dentry(directory, last)),
            None => prefix.to_vec(),
        };
        let found =
            self.tables.rows.collect(&prefix, &from, LISTED_MAX, links::parse_entry).into_iter().flatten();
        found.map(|(_, name, dentry)| Entry { name, inode: dentry.inode, kind: dentry.kind }).collect()
    }

    /// Returns the one entry that the job is about, unless the walk has visited it.
    fn top_entry(&self, frame: &Frame) -> Option<Entry> {
        if frame.last.is_some() {
            return None;
        }
        let name = self.job.wanted.task.name()?;
        let inode =
            if self.reads_source() { frame.source } else { self.tables.dentry(frame.target, name)?.inode };
        // A source that is gone fails when it is read.
        let kind = self.tables.inode(inode).map_or(FileKind::File, |row| row.kind);
        Some(Entry { name: name.clone(), inode, kind })
    }

    /// Whether this phase lists the directories of the source, and not those of the target.
    fn reads_source(&self) -> bool {
        matches!(self.job.phase, Phase::Check | Phase::Copy) && self.job.wanted.task.source().is_some()
    }

    fn visit(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        match (self.job.phase, &self.job.wanted.task) {
            (Phase::Check, Task::Clone { .. }) => self.check_merge(frame, entry),
            (Phase::Copy, Task::Clone { .. }) => self.clone_entry(frame, entry),
            (Phase::Locate, _) => self.locate(frame, entry),
            (Phase::Copy, _) => self.restore_entry(frame, entry),
            (Phase::Prune, _) => self.prune_entry(frame, entry),
            _ => self.remove_entry(frame, entry),
        }
    }

    /// Completes the innermost frame, after its last entry.
    fn leave(&mut self, frame: &Frame) -> Result<(), Halt> {
        match (frame.kind, self.job.phase) {
            (FrameKind::Staged | FrameKind::Created, _) => self.complete_copy(frame),
            (FrameKind::Existing, Phase::Prune) => self.restore_attributes(frame),
            (FrameKind::Removed { .. }, Phase::Prune | Phase::Remove | Phase::Discard) => {
                self.remove_emptied(frame);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
