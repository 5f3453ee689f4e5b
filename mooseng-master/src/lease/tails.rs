//! Recovers the lengths of open tails from their copies (docs/design/synced-appends.md).
//!
//! While a file has an *open tail*, its writer syncs appends without committing them, so only the copies of the last
//! chunk know the file's length. A recovery recalls the writer's delegation, asks the copies for their lengths, and
//! closes the tail by committing one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState};
use mooseng_types::{ChunkId, ChunkVersion, InodeId, ServerId, SessionId};

use super::Waits;
use super::tail_wait::{Progress, TailId, TailWait};

/// A tail that has been open for this long is recovered. Its writer would have closed it after a second.
const AGE_MAX: Duration = Duration::from_secs(3);
/// The interval at which questions and proposals are repeated, and how long the first answer waits for the others.
const REPEAT_EVERY: Duration = Duration::from_millis(500);
/// A recovery has stalled if no server has answered for this long.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// What the leader knows of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CopyStatus {
    Up,
    Away,
    /// Its server runs without it, but has a failed disk, which may return.
    Failed,
    /// Its server runs and has not reported it. The report may be late, so only the server's denial makes it lost.
    Unreported,
    Lost,
}

/// How far the length of a copy counts. Only the most trusted copies are considered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trust {
    Intact,
    /// It has all synced bytes only if its disk honours syncs.
    InDoubt,
    /// It lacks even committed bytes.
    Short,
}

/// A step of a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TailStep {
    Measure(ServerId, ChunkId),
    /// Report that no server answers.
    Warn,
    /// Propose this length; `None` if every copy is lost.
    Close(Option<u32>),
}

#[derive(Debug, Default)]
struct Recovery {
    /// When the writer's delegation was found to have ended.
    recalled_at: Option<Duration>,
    ask_at: Duration,
    propose_at: Duration,
    lengths: BTreeMap<ServerId, (Trust, u32)>,
    /// The servers that have answered that they have no current copy.
    denials: BTreeSet<ServerId>,
    progress: Progress,
    /// An administrator has accepted the committed length.
    is_given_up: bool,
    /// The sessions whose first open of the file waits. They list it as open, but no program has it yet.
    openers: BTreeSet<SessionId>,
}

/// The running recoveries: at most one for each open tail.
#[derive(Debug, Default)]
pub(crate) struct Tails {
    recoveries: BTreeMap<TailId, Recovery>,
    /// At this time, the tails that were opened up to this log entry are too old.
    next_sweep: (Duration, u64),
}

impl Tails {
    /// Begins the recovery of a file's open tail, unless it is running. Returns the wait for it; `None` if the file has
    /// no open tail.
    fn recover(&mut self, state: &MetaState, inode: InodeId) -> Option<TailWait> {
        let tail = (inode, state.session_table().tails().get(&inode)?.opened);
        Some(TailWait { tail, progress: self.recoveries.entry(tail).or_default().progress })
    }

    /// Makes an access wait for the file's open tail, unless it comes from the holder of its write lease.
    pub(crate) fn check(
        &mut self,
        state: &MetaState,
        inode: InodeId,
        by: Option<SessionId>,
        waits: &mut Waits,
    ) {
        let holder = || state.chunk(state.session_table().tails().get(&inode)?.chunk)?.lease;
        if by.is_none() || holder() != by {
            waits.tails.extend(self.recover(state, inode));
        }
    }

    /// Whether the recovery of the file's tail waits for servers that do not answer.
    pub(crate) fn is_stalled(&self, inode: InodeId) -> bool {
        self.progress(inode) != Progress::Running
    }

    /// Whether the length of the file's tail can only be on failed disks.
    pub(crate) fn is_unreadable(&self, inode: InodeId) -> bool {
        self.progress(inode) == Progress::Unreadable
    }

    fn progress(&self, inode: InodeId) -> Progress {
        self.recoveries
            .range((inode, 0)..=(inode, u64::MAX))
            .next_back()
            .map_or(Progress::Running, |(_, recovery)| recovery.progress)
    }

    /// Records that a session which does not have the file open waits to open it.
    pub(crate) fn note_opener(&mut self, state: &MetaState, inode: InodeId, session: SessionId) {
        if let Some(wait) = self.recover(state, inode) {
            self.recoveries.entry(wait.tail).or_default().openers.insert(session);
        }
    }

    /// Records that a program of the session has the file after all.
    pub(crate) fn forget_opener(&mut self, inode: InodeId, session: SessionId) {
        for (_, recovery) in self.recoveries.range_mut((inode, 0)..=(inode, u64::MAX)) {
            recovery.openers.remove(&session);
        }
    }

    pub(crate) fn is_opener(&self, inode: InodeId, session: SessionId) -> bool {
        self.recoveries
            .range((inode, 0)..=(inode, u64::MAX))
            .any(|(_, recovery)| recovery.openers.contains(&session))
    }

    /// Lets a stalled recovery close the tail at the committed length.
    pub(crate) fn give_up(&mut self, inode: InodeId) {
        for (_, recovery) in self.recoveries.range_mut((inode, 0)..=(inode, u64::MAX)) {
            recovery.is_given_up = true;
        }
    }

    /// Whether a wait is over, because its recovery has ended or its `Progress` has changed.
    pub(super) fn has_ended(&self, wait: &TailWait) -> bool {
        self.recoveries.get(&wait.tail).is_none_or(|recovery| recovery.progress != wait.progress)
    }

    /// Ends the recoveries that a change of these chunks has made unnecessary, and begins those of ended leases.
    pub(crate) fn chunks_changed(&mut self, state: &MetaState, chunks: &[ChunkId]) {
        if state.session_table().tails().is_empty() {
            return self.recoveries.clear();
        }
        for (chunk, row) in chunks.iter().filter_map(|chunk| Some((*chunk, state.chunk(*chunk)?))) {
            let tail = state.session_table().tails().get(&row.inode);
            // A tail is identified by the log entry that opened it. Those before the file's current one are closed, and
            // all are if the file has none.
            let closed = (row.inode, 0)..(row.inode, tail.map_or(u64::MAX, |tail| tail.opened));
            self.recoveries.extract_if(closed, |_, _| true).for_each(drop);
            if row.lease.is_none() && tail.is_some_and(|tail| tail.chunk == chunk) {
                self.recover(state, row.inode);
            }
        }
    }

    /// Records the version and the length of a server's copy, and whether it is in doubt.
    pub(crate) fn measured(
        &mut self,
        row: &ChunkRow,
        opened: u64,
        server: ServerId,
        (version, length, is_in_doubt): (ChunkVersion, u32, bool),
    ) {
        let Some(recovery) = self.recoveries.get_mut(&(row.inode, opened)) else { return };
        if version < row.committed {
            recovery.denials.insert(server);
            return;
        }
        let trust = if is_in_doubt { Trust::InDoubt } else { Trust::Intact };
        recovery
            .lengths
            .insert(server, (if length < row.valid_length { Trust::Short } else { trust }, length));
    }

    /// Records that a server has no copy of a chunk.
    pub(crate) fn denied(&mut self, state: &MetaState, chunk: ChunkId, server: ServerId) {
        let is_of_chunk = |(inode, _): &TailId| {
            state.session_table().tails().get(inode).is_some_and(|tail| tail.chunk == chunk)
        };
        // Most reports of lost copies confirm deletions, and need no lookup.
        if self.recoveries.is_empty() {
            return;
        }
        let Some(row) = state.chunk(chunk) else { return };
        for (tail, recovery) in self.recoveries.range_mut((row.inode, 0)..=(row.inode, u64::MAX)) {
            if is_of_chunk(tail) {
                recovery.denials.insert(server);
            }
        }
    }
}

impl Waits {
    /// Whether they include a length that only failed disks may have.
    pub(crate) fn has_unreadable_tail(&self) -> bool {
        self.tails.iter().any(|wait| wait.progress == Progress::Unreadable)
    }
}

impl Tails {
    /// Advances the recoveries, and returns the steps that are due. `copies_of` names the copies that may have a length.
    /// `recall` recalls the delegation of a file, and returns whether that has yet to come back.
    pub(super) fn poll(
        &mut self,
        state: &MetaState,
        copies_of: impl Fn(ChunkId) -> Vec<(ServerId, CopyStatus)>,
        mut recall: impl FnMut(InodeId) -> bool,
        now: Duration,
    ) -> Vec<(TailId, TailStep)> {
        let mut steps = Vec::new();
        let (sweep_at, old) = self.next_sweep;
        if now >= sweep_at {
            self.next_sweep = (now + AGE_MAX, state.applied_index());
            for (inode, _) in state.session_table().tails().iter().filter(|(_, tail)| tail.opened <= old) {
                self.recover(state, *inode);
            }
        }
        self.recoveries.retain(|&(inode, opened), recovery| {
            // The recovery ends once its tail is no longer open.
            let Some(chunk) = state
                .session_table()
                .tails()
                .get(&inode)
                .filter(|tail| tail.opened == opened)
                .map(|tail| tail.chunk)
            else {
                return false;
            };
            let is_due = now >= recovery.ask_at || !recovery.lengths.is_empty();
            if !is_due {
                return true;
            }
            let is_still_delegated = recovery.recalled_at.is_none() && recall(inode);
            if !is_still_delegated {
                let copies = copies_of(chunk);
                steps.extend(
                    recovery.poll(chunk, &copies, now).into_iter().map(|step| ((inode, opened), step)),
                );
            }
            true
        });
        steps
    }
}

impl Recovery {
    fn poll(&mut self, chunk: ChunkId, copies: &[(ServerId, CopyStatus)], now: Duration) -> Vec<TailStep> {
        let waited = now.saturating_sub(*self.recalled_at.get_or_insert(now));
        // A denial holds only until the server reports the copy, leaves, or has a disk that may return.
        self.denials.retain(|server| copies.contains(&(*server, CopyStatus::Unreported)));
        let status = |&(server, status): &(ServerId, CopyStatus)| {
            (server, if self.denials.contains(&server) { CopyStatus::Lost } else { status })
        };
        let copies: Vec<_> = copies.iter().map(status).collect();
        let may_answer = |status: &CopyStatus| !matches!(status, CopyStatus::Away | CopyStatus::Lost);
        let silent =
            copies.iter().filter(|(server, status)| may_answer(status) && !self.lengths.contains_key(server));
        let mut steps: Vec<TailStep> = silent.map(|(server, _)| TailStep::Measure(*server, chunk)).collect();
        // The minimum is the shortest length among the most trusted copies.
        let best = self.lengths.values().min().filter(|(trust, _)| *trust != Trust::Short);
        let has_answered_or_is_lost = |(server, status): &(ServerId, CopyStatus)| {
            *status == CopyStatus::Lost || self.lengths.contains_key(server)
        };
        // A usable length is proposed once all copies have answered or have had their time. Without one, the tail is
        // closed only after the recovery has stalled, if no answer can come or an administrator has given up.
        let (may_close, shortest) = match best {
            Some((_, length)) => (steps.is_empty() || waited >= REPEAT_EVERY, Some(*length)),
            None => (
                self.progress != Progress::Running
                    && (self.is_given_up || copies.iter().all(has_answered_or_is_lost)),
                None,
            ),
        };
        let is_failed = |(_, status): &(ServerId, CopyStatus)| *status == CopyStatus::Failed;
        let is_only_on_failed_disks =
            copies.iter().all(|copy| is_failed(copy) || has_answered_or_is_lost(copy))
                && copies.iter().any(is_failed);
        let due = if may_close { &mut self.propose_at } else { &mut self.ask_at };
        if now < *due {
            return Vec::new();
        }
        *due = now + REPEAT_EVERY;
        if may_close {
            return vec![TailStep::Close(shortest)];
        }
        let progress = if is_only_on_failed_disks { Progress::Unreadable } else { Progress::Stalled };
        if waited >= STALLED_AFTER {
            if self.progress == Progress::Running {
                steps.push(TailStep::Warn);
            }
            self.progress = progress;
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::CopyStatus::{Away, Failed, Lost, Unreported, Up};
    use super::*;

    const CHUNK: ChunkId = ChunkId::from_raw(1);
    const A: ServerId = ServerId::from_raw(1);
    const B: ServerId = ServerId::from_raw(2);

    #[test]
    fn shortest_trusted_answer_counts_and_a_silent_server_is_not_awaited_for_long() {
        let mut recovery = Recovery::default();
        let both = [(A, Up), (B, Up)];
        assert_eq!(
            recovery.poll(CHUNK, &both, Duration::ZERO),
            [A, B].map(|server| TailStep::Measure(server, CHUNK))
        );
        recovery.lengths.insert(A, (Trust::Intact, 9));
        assert_eq!(recovery.poll(CHUNK, &both, Duration::ZERO), []);
        assert_eq!(recovery.poll(CHUNK, &both, REPEAT_EVERY), [TailStep::Close(Some(9))]);
        for (step, trust, length) in [(2, Trust::Intact, 5), (3, Trust::InDoubt, 9), (4, Trust::Short, 9)] {
            recovery.lengths.insert(B, (trust, 5));
            assert_eq!(recovery.poll(CHUNK, &both, step * REPEAT_EVERY), [TailStep::Close(Some(length))]);
        }
    }

    #[test]
    fn failed_disk_keeps_the_tail_open_until_it_is_given_up() {
        let mut recovery = Recovery::default();
        for (step, status, progress) in
            [(0, Failed, Progress::Running), (1, Failed, Progress::Unreadable), (2, Away, Progress::Stalled)]
        {
            let steps = recovery.poll(CHUNK, &[(A, Lost), (B, status)], STALLED_AFTER * step);
            assert_eq!((recovery.progress, steps.contains(&TailStep::Close(None))), (progress, false));
        }
        recovery.is_given_up = true;
        assert_eq!(recovery.poll(CHUNK, &[(B, Failed)], 3 * STALLED_AFTER), [TailStep::Close(None)]);
    }

    #[test]
    fn unreported_copy_is_lost_only_once_its_server_denies_it() {
        let mut recovery = Recovery::default();
        let copies = [(A, Lost), (B, Unreported)];
        for step in 0..4 {
            assert_eq!(recovery.poll(CHUNK, &copies, STALLED_AFTER * step)[0], TailStep::Measure(B, CHUNK));
        }
        recovery.denials.insert(B);
        assert_eq!(recovery.poll(CHUNK, &[(B, Away)], STALLED_AFTER * 4), []);
        assert_eq!(recovery.poll(CHUNK, &copies, STALLED_AFTER * 5), [TailStep::Measure(B, CHUNK)]);
        recovery.denials.insert(B);
        assert_eq!(recovery.poll(CHUNK, &copies, STALLED_AFTER * 6), [TailStep::Close(None)]);
    }

    #[test]
    fn tail_stays_open_while_a_copy_may_return() {
        let mut recovery = Recovery::default();
        let mut poll = |status, step| recovery.poll(CHUNK, &[(A, Lost), (B, status)], STALLED_AFTER * step);
        assert_eq!([0, 1, 999].map(|step| poll(Away, step)), [vec![], vec![TailStep::Warn], vec![]]);
        assert_eq!(poll(Lost, 1000), [TailStep::Close(None)]);
    }
}
