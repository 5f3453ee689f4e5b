//! Makes a read that may lower a file's length take turns with whatever would make the kernel ignore that length
//! (docs/design/reading.md).

use std::time::Duration;

use mooseng_env::{Clock, procfs, waits};
use mooseng_types::InodeId;
use parking_lot::MutexGuard;

use super::notify::InvalidationScope;
use super::{Kernel, Shard};
use crate::fuse::settling::{self, Activity, PAUSE, WAIT_MAX};
use crate::fuse::short_read::{PageRead, Prospect};

/// The longest wait for a turn, which leaves time to acknowledge a recall.
const TURN_WAIT_MAX: Duration = Duration::from_millis(500);
/// The short reads with a doubtful effect after which a file's length counts as lowered. Each costs all its pages.
const DOUBTS_MAX: u8 = 8;

/// The progress of a read that may lower the kernel's length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Answering,
    /// The reply to a synchronous read takes effect in its thread.
    Applying {
        thread: u32,
    },
    /// The read was refused. If the thread needs the pages, it reads those from `first` to `last` again.
    Repeating {
        thread: u32,
        first: u64,
        last: u64,
    },
}

/// An event after which the kernel ignores the lengths from earlier requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disturbance {
    Invalidation(InvalidationScope),
    /// The reply to a program's write, which takes effect in its thread.
    Write {
        thread: u32,
    },
}

#[derive(Clone, Copy, Debug)]
enum Waiter<'a> {
    Read(&'a PageRead),
    Disturber(Disturbance),
}

/// What a waiter does about the read that has the turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Pass,
    EndTurn,
    /// The wait has been in vain.
    GiveUp,
}

/// What the short reads and the disturbances of a file know of each other.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turns {
    /// The read whose turn it is, and until when.
    current: Option<(Stage, Duration)>,
    /// Whether a disturbance has ended since all pages were last dropped. Only dropping all pages waits for the reads
    /// that the kernel has begun, so any other disturbance may have hit one that has not arrived yet.
    is_disturbed: bool,
    /// The start and the end of the read that was refused last, unless a disturbance has followed. Its pages were locked until
    /// then, so any request for them is later than all disturbances.
    refused: Option<(u64, u64)>,
    /// The thread of the last write, unless a read has waited for it.
    writer: Option<u32>,
    /// The file's last known length.
    size: u64,
    /// The short reads with a doubtful effect since its last truncation.
    doubts: u8,
    /// Whether a repetition was awaited in vain since then. No other is, so that a file delays others only once.
    has_given_up: bool,
}

impl Turns {
    pub(super) fn note_disturbance(&mut self) {
        (self.is_disturbed, self.refused) = (true, None);
    }

    pub(super) fn note_refusal(&mut self, read: &PageRead) {
        self.refused = Some((read.range.start, read.range.end));
    }

    /// Whether a disturbance may have ended since the kernel began a read. Only a page behind the end relies on a refusal:
    /// dropping the pages after it would hit the next read, which may be that of the end.
    fn may_have_hit(&self, read: &PageRead) -> bool {
        let is_repetition = self.refused.is_some_and(|(start, end)| (start..end).contains(&read.range.start));
        self.is_disturbed && !(is_repetition && read.is_one_page_behind(self.size))
    }

    /// Whether a read has the turn.
    pub(super) fn is_taken(&self) -> bool {
        self.current.is_some()
    }

    /// Records the file's length. Each truncation gets all attempts.
    pub(super) fn note_size(&mut self, size: u64) {
        if size < std::mem::replace(&mut self.size, size) {
            (self.doubts, self.has_given_up) = (0, false);
        }
    }

    /// Records a short read that the kernel may ignore. Returns whether another attempt is worth its cost.
    pub(super) fn note_doubt(&mut self) -> bool {
        self.doubts = self.doubts.saturating_add(1);
        self.doubts <= DOUBTS_MAX
    }

    /// Gives a thread that repeats its read time for the next page.
    pub(super) fn note_progress(&mut self, read: &PageRead, clock: &dyn Clock) {
        if let Some((Stage::Repeating { thread, first, last }, until)) = &mut self.current
            && *thread == read.thread
            && (*first..=*last).contains(&read.range.start)
        {
            (*first, *until) = (read.range.end, clock.monotonic() + WAIT_MAX);
        }
    }
}

impl Shard {
    fn disturbers_of(&self, inode: InodeId) -> Vec<u32> {
        self.disturbers.iter().filter(|(other, _)| *other == inode).map(|(_, thread)| *thread).collect()
    }
}

impl Kernel {
    /// Runs `reply`, which answers a thread's write.
    pub(in crate::fuse) fn answer_write(&self, inode: InodeId, thread: u32, reply: impl FnOnce()) {
        self.note_call(inode, thread);
        self.disturb(inode, Disturbance::Write { thread }, reply);
    }

    /// Records another call of a thread on a file, which shows that it is not repeating a read.
    pub(in crate::fuse) fn note_call(&self, inode: InodeId, caller: u32) {
        let is_own = |turn: &mut (Stage, Duration)| match turn.0 {
            Stage::Repeating { thread, .. } => thread == caller,
            Stage::Answering | Stage::Applying { .. } => false,
        };
        self.shard(inode).lock().change(inode, |sent| {
            sent.turns.current.take_if(is_own);
        });
    }

    /// Runs `action`, which causes a disturbance, while no read has the turn.
    pub(super) fn disturb<T>(&self, inode: InodeId, kind: Disturbance, action: impl FnOnce() -> T) -> T {
        let disturber = (inode, settling::own_thread());
        let drops_all = kind == Disturbance::Invalidation(InvalidationScope::Everything);
        let mut shard = self.await_turn(inode, Waiter::Disturber(kind));
        shard.disturbers.push(disturber);
        shard.change(inode, |sent| sent.turns.is_disturbed &= !drops_all);
        let result = MutexGuard::unlocked(&mut shard, action);
        shard.disturbers.retain(|other| *other != disturber);
        shard.change(inode, |sent| {
            sent.turns.is_disturbed |= !drops_all;
            sent.turns.refused = None;
            if let Disturbance::Write { thread } = kind {
                sent.turns.writer = Some(thread);
            }
        });
        result
    }

    /// Waits until the kernel has applied the reply to the read that has the turn.
    pub(super) fn await_applied(&self, inode: InodeId) {
        drop(
            self.await_turn(
                inode,
                Waiter::Disturber(Disturbance::Invalidation(InvalidationScope::Everything)),
            ),
        );
    }

    /// Gives a read the turn, and waits until earlier disturbances can no longer hit its repetition. Returns `None` for a
    /// read beyond an awaited repetition, which keeps the turn.
    pub(super) fn take_turn(&self, inode: InodeId, read: &PageRead) -> Option<Prospect> {
        let mut shard = self.await_turn(inode, Waiter::Read(read));
        if let Some((Stage::Repeating { last, .. }, _)) = shard.sent.get(&inode)?.turns.current
            && read.range.start > last
        {
            return None;
        }
        let until = self.clock.monotonic() + WAIT_MAX;
        shard.change(inode, |sent| sent.turns.current = Some((Stage::Answering, until + WAIT_MAX)));
        drop(shard);
        // An invalidation touches the attributes first, and then sleeps until this read's pages are unlocked.
        let is_running = |thread: u32| procfs::state(thread) == Some('R');
        let disturbers = || self.shard(inode).lock().disturbers_of(inode);
        while disturbers().into_iter().any(is_running) && self.clock.monotonic() < until {
            self.pause();
        }
        let writer = self.shard(inode).lock().sent.get_mut(&inode).and_then(|sent| sent.turns.writer.take());
        if let Some(thread) = writer.filter(|thread| *thread != read.thread) {
            // It may have taken its reply only after the pages were dropped.
            settling::await_activity(thread, &*self.clock);
            self.shard(inode).lock().change(inode, |sent| sent.turns.note_disturbance());
        }
        let shard = self.shard(inode).lock();
        Some(if !shard.disturbers_of(inode).is_empty() {
            Prospect::Overlapped
        } else if shard.sent.get(&inode).is_some_and(|sent| !sent.turns.may_have_hit(read)) {
            Prospect::Clear
        } else {
            Prospect::Disturbed
        })
    }

    /// Takes an answered read to its next stage, or ends its turn.
    pub(super) fn pass_turn(&self, inode: InodeId, next: Option<Stage>) {
        let (is_refused, until) =
            (matches!(next, Some(Stage::Repeating { .. })), self.clock.monotonic() + WAIT_MAX);
        self.shard(inode).lock().change(inode, |sent| {
            let is_awaited = !(is_refused && sent.turns.has_given_up);
            sent.turns.current = next.filter(|_| is_awaited).map(|stage| (stage, until));
        });
    }

    /// Locks a file's shard once no read holds this waiter up, or once the wait has been too long.
    fn await_turn(&self, inode: InodeId, waiter: Waiter<'_>) -> MutexGuard<'_, Shard> {
        let current = |shard: &Shard| shard.sent.get(&inode).and_then(|sent| sent.turns.current);
        let (mut shard, mut deadline) = (self.shard(inode).lock(), None);
        while let Some(turn @ (stage, until)) = current(&shard) {
            let now = self.clock.monotonic();
            let step = match deadline {
                None if now >= until => Step::EndTurn,
                Some(deadline) if now >= until.min(deadline) => Step::GiveUp,
                _ => MutexGuard::unlocked(&mut shard, || self.wait_beside(stage, until, waiter)),
            };
            deadline.get_or_insert(now + TURN_WAIT_MAX);
            match step {
                _ if current(&shard) != Some(turn) => {}
                Step::Wait => MutexGuard::unlocked(&mut shard, || self.pause()),
                Step::Pass => break,
                Step::EndTurn | Step::GiveUp => shard.change(inode, |sent| {
                    sent.turns.current = None;
                    sent.turns.has_given_up |= step == Step::GiveUp;
                }),
            }
        }
        shard
    }

    /// Watches the thread of the read that has the turn.
    fn wait_beside(&self, stage: Stage, until: Duration, waiter: Waiter<'_>) -> Step {
        let (thread, last) = match stage {
            Stage::Answering => return Step::Wait,
            Stage::Applying { thread } => {
                settling::await_return(thread, until, &*self.clock);
                return Step::EndTurn;
            }
            Stage::Repeating { thread, last, .. } => (thread, last),
        };
        // Only a single later page gets a length, which would make the kernel ignore that of the repetition.
        if let Waiter::Read(read) = waiter
            && (read.thread == thread || read.range.start <= last || read.has_several_pages())
        {
            return Step::Pass;
        }
        match settling::await_activity(thread, &*self.clock) {
            Activity::Elsewhere => Step::EndTurn,
            // The writer may hold that page.
            Activity::AwaitsPage if matches!(waiter, Waiter::Disturber(Disturbance::Write { .. })) => {
                Step::Pass
            }
            Activity::AwaitsPage | Activity::Unknown => Step::Wait,
        }
    }

    fn pause(&self) {
        waits::begin();
        self.clock.sleep(PAUSE);
    }
}
