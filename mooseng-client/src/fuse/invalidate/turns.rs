//! Makes a read that may lower a file's length take turns with whatever would make the kernel ignore that length
//! (docs/design/reading.md).

use std::time::Duration;

use mooseng_env::{Clock, procfs, waits};
use mooseng_types::InodeId;
use parking_lot::MutexGuard;

use super::notify::InvalidationScope;
use super::{Kernel, Shard};
use crate::fuse::settling::{self, PAUSE, WAIT_MAX};
use crate::fuse::short_read::{PageRead, Prospect};

/// The longest wait for a turn, which leaves time to acknowledge a recall.
const TURN_WAIT_MAX: Duration = Duration::from_millis(500);

/// The progress of a read that may lower the kernel's length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Answering,
    /// The reply to a synchronous read takes effect in its thread.
    Applying {
        thread: u32,
    },
    /// The read was refused. If the thread needs the pages, it reads them again, up to the one with offset `last`.
    Repeating {
        thread: u32,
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

/// What the short reads and the disturbances of a file know of each other.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turns {
    /// The read whose turn it is, and until when.
    current: Option<(Stage, Duration)>,
    /// Whether a disturbance has ended since all pages were last dropped. Only dropping all pages waits for the reads
    /// that the kernel has begun, so any other event may have hit one that has not arrived yet.
    is_disturbed: bool,
    /// The thread of the last write, unless a read has waited for it.
    writer: Option<u32>,
}

impl Turns {
    pub(super) fn note_disturbance(&mut self) {
        self.is_disturbed = true;
    }

    /// Gives a thread that repeats its read time for the next page.
    pub(super) fn note_progress(&mut self, clock: &dyn Clock) {
        if let Some((Stage::Repeating { .. }, until)) = &mut self.current {
            *until = clock.monotonic() + WAIT_MAX;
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
        self.disturb(inode, Disturbance::Write { thread }, reply);
    }

    /// Runs `action`, which causes a disturbance, while no read has the turn.
    pub(super) fn disturb<T>(&self, inode: InodeId, kind: Disturbance, action: impl FnOnce() -> T) -> T {
        let disturber = (inode, rustix::thread::gettid().as_raw_pid().cast_unsigned());
        let drops_all = kind == Disturbance::Invalidation(InvalidationScope::Everything);
        let mut shard = self.await_turn(inode, Waiter::Disturber(kind));
        shard.disturbers.push(disturber);
        shard.change(inode, |sent| sent.turns.is_disturbed &= !drops_all);
        let result = MutexGuard::unlocked(&mut shard, action);
        shard.disturbers.retain(|other| *other != disturber);
        shard.change(inode, |sent| {
            sent.turns.is_disturbed |= !drops_all;
            if let Disturbance::Write { thread } = kind {
                sent.turns.writer = Some(thread);
            }
        });
        result
    }

    /// Gives a read the turn, and waits until earlier disturbances can no longer hit its repetition.
    pub(super) fn take_turn(&self, inode: InodeId, read: &PageRead) -> Prospect {
        let mut shard = self.await_turn(inode, Waiter::Read(read));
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
            settling::await_sleep(thread, &*self.clock);
        }
        let shard = self.shard(inode).lock();
        if !shard.disturbers_of(inode).is_empty() {
            Prospect::Overlapped
        } else if shard.sent.get(&inode).is_none_or(|sent| sent.turns.is_disturbed) {
            Prospect::Disturbed
        } else {
            Prospect::Clear
        }
    }

    /// Takes an answered read to its next stage, or ends its turn.
    pub(super) fn pass_turn(&self, inode: InodeId, next: Option<Stage>) {
        let next = next.map(|stage| (stage, self.clock.monotonic() + WAIT_MAX));
        self.shard(inode).lock().change(inode, |sent| sent.turns.current = next);
    }

    /// Locks a file's shard once no read holds this waiter up, or once the wait has been too long.
    fn await_turn(&self, inode: InodeId, waiter: Waiter<'_>) -> MutexGuard<'_, Shard> {
        let current = |shard: &Shard| shard.sent.get(&inode).and_then(|sent| sent.turns.current);
        let (mut shard, mut deadline) = (self.shard(inode).lock(), None);
        while let Some(turn @ (stage, until)) = current(&shard) {
            let now = self.clock.monotonic();
            if now >= until {
                shard.change(inode, |sent| sent.turns.current = None);
                break;
            }
            let may_pass = now >= *deadline.get_or_insert(now + TURN_WAIT_MAX)
                || MutexGuard::unlocked(&mut shard, || self.wait_beside(stage, until, waiter));
            if may_pass && current(&shard) == Some(turn) {
                if matches!(stage, Stage::Applying { .. }) {
                    shard.change(inode, |sent| sent.turns.current = None);
                }
                break;
            }
        }
        shard
    }

    /// Waits for a read at this stage, at least briefly if it is in the way. Returns whether the waiter may pass it.
    fn wait_beside(&self, stage: Stage, until: Duration, waiter: Waiter<'_>) -> bool {
        let may_pass = match (stage, waiter) {
            (Stage::Applying { thread }, _) => {
                settling::await_return(thread, until, &*self.clock);
                true
            }
            // The length from a later page would make the kernel ignore the one that the repetition brings.
            (Stage::Repeating { thread, last }, Waiter::Read(read)) => {
                read.thread == thread || read.range.start <= last
            }
            // The writer may hold a page that the repetition needs.
            (Stage::Repeating { thread, .. }, Waiter::Disturber(Disturbance::Write { thread: writer })) => {
                writer == thread || settling::waits_for_page(thread, &*self.clock)
            }
            (Stage::Repeating { .. } | Stage::Answering, _) => false,
        };
        if !may_pass {
            self.pause();
        }
        may_pass
    }

    fn pause(&self) {
        waits::begin();
        self.clock.sleep(PAUSE);
    }
}
