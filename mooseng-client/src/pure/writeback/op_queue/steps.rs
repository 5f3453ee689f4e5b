//! Decides what to do next with the queued operations and contents, for the background and for callers that wait.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_types::InodeId;

use super::contents::{Content, Stage};
use super::{LARGE_BATCH_BYTES, OpQueue};
use crate::pure::writeback::op::{DelegatedOp, OpKind};

/// How long the background delays a batch for contents that are being stored, so that they share it.
const GATHER: Duration = Duration::from_millis(20);
/// A content that has been on its way to the chunkservers for this long is slow: unrelated requests pass it.
const PATIENCE: Duration = Duration::from_millis(100);
/// How long an acknowledgement waits for operations behind a slow content.
const BLOCKED_ACK_WAIT: Duration = Duration::from_millis(400);
/// The shortest time between two attempts at a stalled content that blocks the queue.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A content is at most two changes of a batch: the data and the attributes.
const CONTENT_CHANGES: usize = 2;

/// What the caller of [`OpQueue::step`] wants to reach. `count` is a [number of operations](OpQueue::count).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Goal {
    /// Everything that is due has been started.
    Due,
    /// The masters have the first `count` operations.
    Sent {
        /// The number of operations.
        count: u64,
    },
    /// As `Sent`, for a request that may pass operations which wait for a slow content.
    Passing {
        /// The number of operations.
        count: u64,
        /// What the request depends on.
        needs: Needs,
    },
    /// As `Sent`, and the earlier contents are saved or no longer awaited.
    Closed {
        /// The number of operations.
        count: u64,
        /// The number of contents.
        contents: u64,
        /// A file whose content is not awaited.
        except: Option<InodeId>,
    },
    /// The file's content is [secured](OpQueue::has_secured), or will not be.
    Stored(InodeId),
}

/// The queued operations that a request depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Needs {
    /// None: the caller gives up rather than wait.
    Nothing,
    /// The create and the attribute changes of this file, whose data the request reads or writes.
    File(InodeId),
    /// All that change this object or its entries.
    Object(InodeId),
}

/// An entry of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Entry {
    /// A delegated operation.
    Op(DelegatedOp),
    /// The content of this file, with its deferred attributes.
    Content(InodeId),
}

/// What the caller of [`OpQueue::step`] has to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// The goal is reached.
    Done,
    /// Ask again after the next event, or at this time.
    Wait(Option<Duration>),
    /// Take these files' contents and store them. Report each as [stored](OpQueue::stored), [fallen
    /// back](OpQueue::fell_back) or [saved](OpQueue::saved).
    Store(Vec<InodeId>),
    /// Flush and sync these files on the ordinary write path. Report each as [saved](OpQueue::saved),
    /// [lost](OpQueue::lost) or [stalled](OpQueue::stalled).
    FallBack(Vec<InodeId>),
    /// Send this batch. Report each answered content, and then the [results](OpQueue::on_reply) of the operations or
    /// the [failure](OpQueue::failed).
    Send(Vec<Entry>),
}

fn is_slow(content: &Content, now: Duration) -> bool {
    match content.stage {
        Stage::Queued | Stage::Ready | Stage::Sending => false,
        Stage::Storing => now >= content.taken + PATIENCE,
        Stage::Refused | Stage::Flushing | Stage::Stalled => true,
    }
}

impl<T> OpQueue<T> {
    /// Returns the goal of a request that must follow all operations so far.
    #[must_use]
    pub fn flush_goal(&self) -> Goal {
        Goal::Sent { count: self.count() }
    }

    /// Returns the goal of a request about this file's data, such as a grant or a commit.
    #[must_use]
    pub fn file_goal(&self, inode: InodeId) -> Goal {
        Goal::Passing { count: self.count(), needs: Needs::File(inode) }
    }

    /// Returns the goal of a synchronous rename, removal or truncation, which must follow all contents so far.
    #[must_use]
    pub fn closed_goal(&self, except: Option<InodeId>) -> Goal {
        Goal::Closed { count: self.count(), contents: self.contents.count, except }
    }

    /// Whether a queued operation changes this object or its entries.
    #[must_use]
    pub fn concerns(&self, object: InodeId) -> bool {
        self.waiting.iter().any(|op| op.concerns(object))
    }

    /// Returns all objects that queued operations [concern](OpQueue::concerns).
    pub(crate) fn concerned(&self) -> BTreeSet<InodeId> {
        self.waiting.iter().flat_map(DelegatedOp::objects).collect()
    }

    /// Returns the next step towards `goal`, and records that it has begun.
    pub fn step(&mut self, goal: Goal, now: Duration) -> Step {
        if self.is_reached(goal, now) {
            return Step::Done;
        }
        let sent = self.sent;
        let retry = if goal == Goal::Due { self.next_retry(now) } else { None };
        let mut fallen = Vec::new();
        for content in &mut self.contents.all {
            // A refused content starts only when the operations before it are sent. An earlier start would occupy a
            // thread that the contents ahead of it may need.
            let may_start = content.stage == Stage::Refused && content.after <= sent;
            let is_retry_due = retry.is_some_and(|(inode, at)| inode == content.inode && at <= now);
            if may_start || is_retry_due {
                content.stage = Stage::Flushing;
                content.retry_at = now + RETRY_INTERVAL;
                fallen.push(content.inode);
            }
        }
        if !fallen.is_empty() {
            return Step::FallBack(fallen);
        }
        let kept = if goal == Goal::Due { self.newest(now) } else { None };
        let store_at = self.store_at(goal, kept, now);
        if store_at.is_some_and(|at| at <= now) {
            return Step::Store(self.contents.take_queued(kept, now));
        }
        let send_at = self.send_at(goal);
        if send_at.is_some_and(|at| at <= now)
            && let Some(batch) = self.begin_batch(now)
        {
            return Step::Send(batch);
        }
        // Nothing can start, so wait for the earliest time at which that may change.
        let limits =
            self.contents.all.iter().filter_map(Content::awaited_until).chain(retry.map(|(_, at)| at));
        let slow_at = self.contents.at(Stage::Storing).map(|content| content.taken + PATIENCE);
        let kept_due = kept.and_then(|kept| self.contents.get(kept)).map(|content| content.due);
        let next =
            limits.chain(slow_at).chain(kept_due).chain(store_at).chain(send_at).filter(|at| *at > now).min();
        match (goal, next) {
            (Goal::Due, None) if self.waiting.is_empty() && self.contents.all.is_empty() => Step::Done,
            _ => Step::Wait(next),
        }
    }

    fn is_reached(&self, goal: Goal, now: Duration) -> bool {
        match goal {
            Goal::Due => false,
            Goal::Sent { count } => self.is_sent(count),
            Goal::Passing { count, needs } => {
                let is_needed = |op: &DelegatedOp| match needs {
                    Needs::Nothing => false,
                    Needs::File(file) => {
                        op.inode == file && matches!(op.what, OpKind::Make { .. } | OpKind::Set { .. })
                    }
                    Needs::Object(object) => op.concerns(object),
                };
                self.is_sent(count) || self.is_blocked(now) && !self.waiting.iter().any(is_needed)
            }
            Goal::Closed { count, contents, except } => {
                let mut earlier = self.contents.all.iter().filter(|content| content.number < contents);
                self.is_sent(count)
                    && !earlier.any(|content| Some(content.inode) != except && content.is_awaited(now))
            }
            Goal::Stored(inode) => {
                let is_coming = |content: &Content| {
                    matches!(content.stage, Stage::Queued | Stage::Storing) && content.is_awaited(now)
                };
                self.has_secured(inode) || !self.contents.get(inode).is_some_and(is_coming)
            }
        }
    }

    /// Returns the stalled content that the first operation waits for, and when to retry it. Background write-back
    /// retries it too, but all its threads may be waiting for this queue.
    fn next_retry(&self, now: Duration) -> Option<(InodeId, Duration)> {
        let first = self.waiting.front()?;
        let content =
            self.contents.at(Stage::Stalled).find(|content| content.precedes(self.sent, first, now))?;
        Some((content.inode, content.retry_at))
    }

    /// Whether the first operation waits for a slow content.
    fn is_blocked(&self, now: Duration) -> bool {
        self.waiting.front().is_some_and(|first| {
            let mut slow = self.contents.all.iter().filter(|content| is_slow(content, now));
            slow.any(|content| content.precedes(self.sent, first, now))
        })
    }

    /// Returns the index of the first operation that has to follow a content which is not ready.
    pub(super) fn first_blocked(&self, now: Duration) -> Option<u64> {
        let is_pending = |content: &&Content| !matches!(content.stage, Stage::Ready | Stage::Sending);
        let pending: Vec<&Content> = self.contents.all.iter().filter(is_pending).collect();
        let from = pending.first()?.after;
        let mut ops = (self.sent..).zip(&self.waiting).skip(from.saturating_sub(self.sent) as usize);
        let blocked = ops.find(|(index, op)| {
            op.follows_contents() && pending.iter().any(|content| content.precedes(*index, op, now))
        });
        blocked.map(|(index, _)| index)
    }

    /// Returns the last of several closed files while nothing waits for its content. It is left for the next round,
    /// because a program such as `rsync` is about to set its attributes.
    fn newest(&self, now: Duration) -> Option<InodeId> {
        let [_, .., last] = &self.contents.all[..] else { return None };
        let mut later = self.waiting.iter().skip(last.after.saturating_sub(self.sent) as usize);
        let may_wait =
            last.stage == Stage::Queued && now < last.due && !later.any(DelegatedOp::follows_contents);
        may_wait.then_some(last.inode)
    }

    /// Returns when the queued contents, other than that of `kept`, are to be stored; `None` if there are none.
    fn store_at(&self, goal: Goal, kept: Option<InodeId>, now: Duration) -> Option<Duration> {
        let (first, due) = {
            let mut queued =
                self.contents.at(Stage::Queued).filter(|content| Some(content.inode) != kept).peekable();
            (*queued.peek()?, queued.map(|content| content.due).min()?)
        };
        // Whether one of the first `count` operations has to follow the first queued content.
        let blocks_ops = |count: u64| {
            let ops = (self.sent..count).zip(&self.waiting);
            ops.skip(first.after.saturating_sub(self.sent) as usize).any(|(_, op)| op.follows_contents())
        };
        let is_wanted = match goal {
            Goal::Due => false,
            Goal::Sent { count } | Goal::Passing { count, .. } => blocks_ops(count),
            Goal::Closed { count, contents, except } => {
                let is_earlier =
                    |content: &Content| content.number < contents && Some(content.inode) != except;
                blocks_ops(count) || self.contents.at(Stage::Queued).any(is_earlier)
            }
            Goal::Stored(inode) => self.is_queued(inode),
        };
        // Contents that are almost due join the operations' batch.
        let with_ops = self.due().filter(|ops| due <= now.max(*ops) + GATHER || blocks_ops(self.count()));
        Some(if is_wanted { now } else { with_ops.map_or(due, |ops| ops.min(due)) })
    }

    /// Returns when a batch is to be sent.
    fn send_at(&self, goal: Goal) -> Option<Duration> {
        match goal {
            _ if self.is_in_flight() => None,
            Goal::Stored(_) => None,
            Goal::Sent { .. } | Goal::Passing { .. } | Goal::Closed { .. } => Some(Duration::ZERO),
            Goal::Due => {
                let ready = self.contents.at(Stage::Ready);
                let due = ready.map(|content| content.due).chain(self.due()).min()?;
                // The batch waits briefly for the contents that are being stored, unless a ready content is from an
                // earlier round, or an acknowledgement or an urgent operation waits for the batch.
                let storing = self.contents.at(Stage::Storing).map(|content| content.taken).min();
                let is_first_round =
                    |taken: &Duration| self.contents.at(Stage::Ready).all(|ready| ready.taken >= *taken);
                let gathered = storing.filter(is_first_round).map(|taken| taken + GATHER);
                let may_gather = self.acks.is_empty() && !self.waiting.iter().any(DelegatedOp::is_urgent);
                match gathered {
                    Some(gathered) if may_gather => Some(gathered.max(due)),
                    _ => Some(due),
                }
            }
        }
    }

    /// Begins a batch of the operations that may be sent, with the ready contents in their places.
    fn begin_batch(&mut self, now: Duration) -> Option<Vec<Entry>> {
        let end = self.first_blocked(now).unwrap_or(u64::MAX).min(self.sent + self.batch_len() as u64);
        let mut ops = (self.sent..end).zip(&self.waiting).map(|(_, op)| op);
        let is_ready = |content: &&mut Content| content.stage == Stage::Ready;
        let mut contents = self.contents.all.iter_mut().filter(is_ready).peekable();
        let mut batch = Vec::new();
        let mut index = self.sent;
        let mut changes = 0;
        let mut bytes = 0;
        // Each call adds the entry to the totals. The first entry always fits, and the batch ends at the first that
        // does not.
        let mut fits = |more_changes, more_bytes| {
            let is_first = changes == 0;
            changes += more_changes;
            bytes += more_bytes;
            is_first || changes <= LARGE_BATCH_MAX && bytes <= LARGE_BATCH_BYTES
        };
        loop {
            if let Some(content) = contents.next_if(|content| content.after <= index) {
                if !fits(CONTENT_CHANGES, content.logged_bytes) {
                    break;
                }
                content.stage = Stage::Sending;
                batch.push(Entry::Content(content.inode));
            } else if let Some(op) = ops.next().filter(|op| fits(1, op.logged_bytes())) {
                batch.push(Entry::Op(op.clone()));
                index += 1;
            } else {
                break;
            }
        }
        if batch.is_empty() {
            return None;
        }
        self.begun((index - self.sent) as usize);
        self.contents.batch_begun = now;
        Some(batch)
    }

    /// Takes the queued contents if they are due, as [`Step::Store`] does. A `close` calls it, so that they are stored
    /// while the background waits for a batch.
    pub fn take_due_contents(&mut self, now: Duration) -> Vec<InodeId> {
        let is_due = self.contents.at(Stage::Queued).any(|content| content.due <= now);
        if is_due { self.contents.take_queued(self.newest(now), now) } else { Vec::new() }
    }

    /// Releases the acknowledgements if operations have waited for a slow content for a while. The caller must name
    /// the [directories](OpQueue::directories) in them, so that they stay delegated. Returns whether any content is
    /// slow.
    pub fn stop_awaiting_blocked(&mut self, now: Duration) -> bool {
        if self.is_blocked(now) && now >= self.since + BLOCKED_ACK_WAIT {
            // Each acknowledgement waits for a number of sent operations, so 0 makes it ready.
            for count in self.acks.conditions() {
                *count = 0;
            }
        }
        self.contents.all.iter().any(|content| is_slow(content, now))
    }
}

#[cfg(test)]
mod tests;
