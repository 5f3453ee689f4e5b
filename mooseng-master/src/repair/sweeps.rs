//! The queue of sweeps. A sweep reassesses many chunks in small steps, after an event that affects them all.

use std::collections::VecDeque;
use std::ops::Range;

use mooseng_types::{ChunkId, ChunkIndex, InodeId, ServerId};

use super::Availability;

/// The bounds of all chunk ids.
const FIRST: ChunkId = ChunkId::from_raw(0);
const END: ChunkId = ChunkId::from_raw(u64::MAX);
/// One step in this many goes to the sweep that has waited longest, so that a flapping server starves no other.
const FAIR_EVERY: u32 = 4;
/// The most files that are swept one by one. A sweep of all chunks replaces any more.
const FILES_MAX: usize = 1 << 20;

/// The chunks that a sweep visits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    /// Those of which a server has or should have a replica.
    Server(ServerId),
    /// Those that lacked copies when they were last assessed.
    Degraded,
    /// Those that depend on one region.
    Dependent,
    /// Those whose next step could not be taken, because the servers may have changed.
    Stuck,
    /// Those whose holders have different goals, because a snapshot is being removed.
    Mixed,
    /// Those of the queued files.
    Files,
    /// All that have a row or a reported replica.
    All,
    /// All that have a row, because time has passed: nothing is known to be wrong with any of them.
    Ageing,
}

/// A sweep in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Sweep {
    pub(crate) scope: Scope,
    /// The chunks that are left.
    pub(crate) chunks: Range<ChunkId>,
    /// The chunks below this one are visited again afterwards, because the sweep had passed them when it was requested
    /// anew. Starting over instead would never end while requests keep coming.
    again_below: ChunkId,
    /// The availability of its server when it was requested; `None` unless the scope is a server.
    standing: Option<Availability>,
}

impl Sweep {
    /// Returns its priority; the lowest number goes first.
    fn rank(&self) -> u8 {
        match self.scope {
            Scope::Server(_) if self.standing >= Some(Availability::Missed) => 0,
            Scope::Degraded | Scope::Dependent => 1,
            Scope::Server(_) | Scope::Files => 2,
            Scope::All | Scope::Stuck => 3,
            Scope::Ageing | Scope::Mixed => 4,
        }
    }
}

/// Which sweeps may take a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pace {
    /// All of them, in one of the regular rounds.
    Round,
    /// Those that the health status waits for, in the leader's spare time. While full reports arrive, the sweep of all
    /// chunks waits, because it would find most chunks short of copies and have to visit them again.
    SpareTime { awaits_reports: bool },
}

impl Pace {
    fn admits(self, scope: Scope) -> bool {
        match self {
            Self::Round => true,
            Self::SpareTime { awaits_reports } => {
                let is_routine = matches!(scope, Scope::Ageing | Scope::Stuck | Scope::Mixed);
                !(is_routine || awaits_reports && scope == Scope::All)
            }
        }
    }
}

/// The pending sweeps, at most one per scope.
#[derive(Debug, Default)]
pub(crate) struct Sweeps {
    queue: VecDeque<Sweep>,
    /// The files of [`Scope::Files`], each with its next chunk.
    pub(crate) files: VecDeque<(InodeId, ChunkIndex)>,
    /// Whether every chunk has been assessed once under this leader.
    has_counted: bool,
    steps: u32,
}

impl Sweeps {
    /// Requests a sweep of a whole scope.
    pub(crate) fn request(&mut self, scope: Scope) {
        self.request_below(scope, END, None);
    }

    /// Requests a sweep of the scope's chunks below `end`. One that is under way keeps its position if that is below
    /// `end`, and visits the chunks before it afterwards. A queued `Ageing` or `Files` sweep is left as it is.
    fn request_below(&mut self, scope: Scope, end: ChunkId, standing: Option<Availability>) {
        match self.queue.iter_mut().find(|sweep| sweep.scope == scope) {
            Some(_) if matches!(scope, Scope::Ageing | Scope::Files) => {}
            Some(sweep) => {
                let start = if sweep.chunks.start < end { sweep.chunks.start } else { FIRST };
                sweep.chunks = start..end;
                sweep.again_below = start;
                sweep.standing = standing;
            }
            None => self.queue.push_back(Sweep { scope, chunks: FIRST..end, again_below: FIRST, standing }),
        }
    }

    /// Requests a sweep of the chunks of these files.
    pub(crate) fn request_files(&mut self, files: &[InodeId]) {
        if self.files.len() + files.len() > FILES_MAX {
            self.files = VecDeque::new();
            return self.request(Scope::All);
        }
        self.files.extend(files.iter().map(|file| (*file, ChunkIndex::from_raw(0))));
        self.request(Scope::Files);
    }

    /// Requests the sweeps for a server whose availability has changed, or that has sent a full report.
    ///
    /// A new leader's first sweep of all chunks is its *count*. During the count, only a lost server is swept in full.
    /// For any other, the count itself visits the chunks that it has not yet passed, so that an election costs one
    /// visit per chunk and not one per copy.
    pub(crate) fn follow_server(&mut self, server: ServerId, availability: Availability) {
        let is_lost = availability >= Availability::Missed;
        let count = self.queue.iter().find(|sweep| sweep.scope == Scope::All && !self.has_counted);
        let passed = match count {
            Some(sweep) if !is_lost => sweep.chunks.start,
            _ => return self.request_below(Scope::Server(server), END, Some(availability)),
        };
        if passed > FIRST {
            self.request_below(Scope::Server(server), passed, Some(availability));
        }
        // Chunks that were assessed ahead of the count may have been waiting for this server.
        if availability == Availability::Serving {
            self.request(Scope::Degraded);
        }
    }

    /// Removes and returns the sweep that takes the next step. The caller passes it to [`Self::advance`].
    pub(crate) fn take(&mut self, pace: Pace) -> Option<Sweep> {
        self.steps = self.steps.wrapping_add(1);
        let is_fair = self.steps.is_multiple_of(FAIR_EVERY);
        let admitted = self.queue.iter().enumerate().filter(|(_, sweep)| pace.admits(sweep.scope));
        // With equal ranks the first in the queue wins, which has waited longest.
        let (at, _) = admitted.min_by_key(|(_, sweep)| if is_fair { 0 } else { sweep.rank() })?;
        self.queue.remove(at)
    }

    /// Records that a sweep has visited the chunks below `next`, and queues what is left behind the others.
    pub(crate) fn advance(&mut self, mut sweep: Sweep, next: ChunkId) {
        sweep.chunks.start = next;
        if sweep.chunks.is_empty() {
            self.has_counted |= sweep.scope == Scope::All;
            sweep.chunks = FIRST..std::mem::replace(&mut sweep.again_below, FIRST);
        }
        if !sweep.chunks.is_empty() {
            self.queue.push_back(sweep);
        }
    }

    /// Whether a sweep can take a step at this pace.
    pub(crate) fn is_due(&self, pace: Pace) -> bool {
        self.queue.iter().any(|sweep| pace.admits(sweep.scope))
    }

    /// Whether every chunk has been assessed once under this leader.
    pub(crate) fn has_counted(&self) -> bool {
        self.has_counted
    }

    /// Whether the chunks of a server that came or went are still being assessed.
    pub(crate) fn follows_a_server(&self) -> bool {
        self.queue.iter().any(|sweep| matches!(sweep.scope, Scope::Server(_) | Scope::Degraded))
    }

    /// Whether chunks still count as lacking copies that a server has since reported.
    pub(crate) fn follows_a_return(&self) -> bool {
        self.queue
            .iter()
            .any(|sweep| sweep.scope == Scope::Degraded || sweep.standing == Some(Availability::Serving))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPARE: Pace = Pace::SpareTime { awaits_reports: false };
    const SERVER: ServerId = ServerId::from_raw(1);

    /// Takes a step up to `next`, or to the sweep's end. Returns the scope and the chunks that were left.
    fn step(sweeps: &mut Sweeps, next: Option<u64>) -> Option<(Scope, Range<u64>)> {
        let sweep = sweeps.take(SPARE)?;
        let scope = sweep.scope;
        let Range { start, end } = sweep.chunks.clone();
        sweeps.advance(sweep, next.map_or(end, ChunkId::from_raw));
        Some((scope, start.raw()..end.raw()))
    }

    #[test]
    fn repeated_request_wraps_around() {
        let mut sweeps = Sweeps::default();
        sweeps.request(Scope::All);
        step(&mut sweeps, Some(7));
        sweeps.request(Scope::All);
        assert_eq!(step(&mut sweeps, None), Some((Scope::All, 7..u64::MAX)));
        assert!(sweeps.has_counted() && sweeps.is_due(SPARE));
        assert_eq!(step(&mut sweeps, Some(3)), Some((Scope::All, 0..7)));
        sweeps.request(Scope::All);
        assert_eq!(step(&mut sweeps, None), Some((Scope::All, 3..u64::MAX)));
        assert_eq!([step(&mut sweeps, None), step(&mut sweeps, None)], [Some((Scope::All, 0..3)), None]);
    }

    #[test]
    fn first_count_spares_the_sweeps_of_servers_that_are_not_lost() {
        let mut sweeps = Sweeps::default();
        sweeps.request(Scope::All);
        sweeps.follow_server(SERVER, Availability::Away);
        assert_eq!(step(&mut sweeps, Some(7)), Some((Scope::All, 0..u64::MAX)));
        sweeps.follow_server(SERVER, Availability::Serving);
        assert_eq!(step(&mut sweeps, None), Some((Scope::Degraded, 0..u64::MAX)));
        assert_eq!(step(&mut sweeps, None), Some((Scope::Server(SERVER), 0..7)));
        step(&mut sweeps, None);
        sweeps.follow_server(SERVER, Availability::Away);
        assert_eq!(step(&mut sweeps, None), Some((Scope::Server(SERVER), 0..u64::MAX)));
    }

    #[test]
    fn lost_server_comes_first_and_starves_nothing() {
        let mut sweeps = Sweeps::default();
        sweeps.request(Scope::All);
        sweeps.follow_server(SERVER, Availability::Missed);
        let scopes: Vec<_> = (1..=4).map(|next| step(&mut sweeps, Some(next)).unwrap().0).collect();
        assert_eq!(scopes, [Scope::Server(SERVER), Scope::Server(SERVER), Scope::Server(SERVER), Scope::All]);
    }

    #[test]
    fn spare_time_goes_neither_to_ageing_nor_to_an_early_count() {
        let mut sweeps = Sweeps::default();
        sweeps.request(Scope::Ageing);
        assert!(!sweeps.is_due(SPARE) && sweeps.is_due(Pace::Round));
        sweeps.request(Scope::All);
        assert!(sweeps.is_due(SPARE) && !sweeps.is_due(Pace::SpareTime { awaits_reports: true }));
    }
}
