//! Decides when a region is lost, when it is back, and when the cluster is protected again. Pure: the time and the
//! leader's observations are arguments.
//!
//! ```text
//! Protected  --- a region is silent, or chains cannot reach it ---> Degraded(region)
//! Protected  --- one server or copy has failed -------------------> Recovering
//! Recovering --- a region is silent, or chains cannot reach it ---> Degraded(region)
//! Recovering --- no chunk depends on one region ------------------> Protected
//! Degraded   --- the region is back ------------------------------> Recovering
//! ```
//!
//! Safety does not depend on this module: the state machine refuses any layout that the logged state forbids. A new
//! leader starts with no memory, which can only delay a decision.

pub mod promotion;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{ChunkIndex, ChunkVersion, InodeId, LossPolicy, RegionState};

/// A region, or a single server, that has been silent for this long is lost.
pub const LOST_AFTER: Duration = Duration::from_secs(5);
/// How long a chain must keep failing after its first report. The writer needed about 2 s to notice the failure.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);
/// After this long a failing chain is not tried again, since the attempt would outlast the decision.
const RETRY_UNTIL: Duration = Duration::from_secs(2);
/// A new leader declares no region lost before chunkservers have had this long to reach it.
const LEADER_GRACE: Duration = Duration::from_secs(2);
/// How long a blocked chain is remembered without another report. A sync may take a minute to fail.
const REMEMBER_FOR: Duration = Duration::from_secs(70);
/// The maximum number of blocked chains that are remembered.
const BLOCKED_MAX: usize = 1024;
/// How long a finding stays a reason to change the state, and how long its writer waits for that change.
const ACT_WITHIN: Duration = Duration::from_secs(2);
/// How long a region that was silent must serve before it is back.
const BACK_AFTER: Duration = Duration::from_secs(3);
/// The first and the longest wait before a region is used again that was not silent, but that chains failed to reach.
/// The wait doubles with each relapse.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(80));
/// The least time for which the region at one end of a cut link stays degraded. It lets the other end's writers try
/// again.
const TURN_MIN: Duration = Duration::from_secs(4);
/// A region that is lost again within this time of its return has relapsed.
const RELAPSE_WITHIN: Duration = Duration::from_secs(30);

/// A data region with registered chunkservers, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RegionView<'a> {
    /// Its name.
    pub name: &'a str,
    /// When one of its chunkservers last contacted this master.
    pub heard: Option<Duration>,
    /// Whether one of its chunkservers is up.
    pub is_up: bool,
    /// Whether one of them has also reported its copies and takes new ones.
    pub is_serving: bool,
    /// Whether its link to another data region that is up is known to be down.
    pub is_cut: bool,
}

/// What the leader knows about the chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Chunks {
    /// Every chunk has been assessed against current reports, and none depends on one region.
    Clean,
    /// Some chunk depends on one region.
    Dependent,
    /// Assessments or reports are outstanding.
    Unknown,
}

/// The inputs of a decision.
#[derive(Clone, Copy, Debug)]
pub struct Observation<'a> {
    /// The logged state.
    pub state: &'a RegionState,
    /// Who declares a region lost.
    pub policy: LossPolicy,
    /// The data regions that have chunkservers.
    pub regions: &'a [RegionView<'a>],
    /// The condition of the chunks.
    pub chunks: Chunks,
}

/// Why a chain cannot keep a copy, from the leader's point of view.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// The server or its copy has failed, and its region has not.
    Server,
    /// The server is up and in the writer's region, so no link between regions is at fault.
    Local,
    /// The server is up, but the chain does not reach it.
    Link,
    /// Like `Link`, and the masters have lost contact over that link too.
    Cut,
    /// The server is down. It may be restarting, or its whole region may be lost.
    Absent,
}

impl Fault {
    /// Whether a link between regions seems to be at fault.
    #[must_use]
    pub fn is_between_regions(self) -> bool {
        matches!(self, Self::Link | Self::Cut)
    }
}

/// A writer that can continue only with a chain in one region.
#[derive(Clone, Copy, Debug)]
pub struct Blocked<'a> {
    /// The chunk's file and index.
    pub chunk: (InodeId, ChunkIndex),
    /// The chunk's committed version. A later one proves that the chain has worked in between.
    pub committed: ChunkVersion,
    /// The region of the copy that cannot be kept.
    pub region: &'a str,
    /// The cause.
    pub fault: Fault,
}

/// What to do with a blocked writer's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Advice {
    /// Drop the failed server from the chain.
    Shrink,
    /// Grant the same chain again, because it may work now.
    Retry,
    /// Have the writer repeat its request.
    Wait,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct BlockedWrite {
    committed: ChunkVersion,
    region: String,
    first: Duration,
    last: Duration,
    /// When the failure was first seen to have lasted for `BLOCKED_AFTER`.
    proven: Option<Duration>,
}

/// The degraded region.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Outage {
    region: String,
    since: Duration,
    /// Whether the region was silent at some time during the outage, as opposed to being only out of the chains' reach.
    was_silent: bool,
    serving_since: Option<Duration>,
    /// The number of relapses before this outage.
    relapses: u32,
}

/// A leader's memory of failures.
#[derive(Debug, Default)]
pub struct Failover {
    /// The time of this leader's first decision. No region counts as lost before that.
    led_since: Option<Duration>,
    /// The time up to which silence counts, while nodes cannot connect to this master.
    pub(crate) silence_until: Option<Duration>,
    complaints: BTreeMap<(InodeId, ChunkIndex), BlockedWrite>,
    /// The region that a chain has kept failing to reach, and when.
    unreachable: Option<(String, Duration)>,
    /// When a writer was last blocked by a single server.
    server_failed: Option<Duration>,
    outage: Option<Outage>,
    /// The last outage, and when it ended.
    ended: Option<(Outage, Duration)>,
}

fn within(then: Duration, now: Duration, span: Duration) -> bool {
    now.saturating_sub(then) < span
}

impl Failover {
    /// Whether something that last contacted this master at `heard` has been silent long enough to be lost.
    #[must_use]
    pub fn is_lost(&self, heard: Option<Duration>, now: Duration) -> bool {
        let now = self.silence_until.unwrap_or(now);
        self.led_since.is_some_and(|led_since| {
            !within(led_since, now, LEADER_GRACE) && !within(heard.unwrap_or(led_since), now, LOST_AFTER)
        })
    }

    /// Returns since when this leader has known the degraded region as such.
    #[must_use]
    pub fn degraded_since(&self) -> Option<Duration> {
        self.outage.as_ref().map(|outage| outage.since)
    }

    /// Returns when a region last returned. Its slower servers get the usual repair delay from then on.
    #[must_use]
    pub fn returned_at(&self, region: &str) -> Option<Duration> {
        let serving = self
            .outage
            .as_ref()
            .filter(|outage| outage.region == region)
            .and_then(|outage| outage.serving_since);
        serving
            .or_else(|| self.ended.as_ref().filter(|(outage, _)| outage.region == region).map(|(_, at)| *at))
    }

    /// Records a blocked writer, and advises on its request.
    pub fn advise(
        &mut self,
        now: Duration,
        (state, policy): (&RegionState, LossPolicy),
        blocked: Blocked<'_>,
    ) -> Advice {
        let proven = match blocked.fault {
            Fault::Absent => return Advice::Wait,
            Fault::Server => Some(now),
            Fault::Local | Fault::Link | Fault::Cut => self.complain(now, blocked),
        };
        let Some(proven) = proven else {
            // The failure has not lasted long enough to act on. If the decision is imminent, another attempt would
            // outlast it, so the writer waits.
            let is_ripe = |complaint: &BlockedWrite| !within(complaint.first, now, RETRY_UNTIL);
            let is_imminent =
                policy == LossPolicy::Auto && self.complaints.get(&blocked.chunk).is_some_and(is_ripe);
            return if is_imminent { Advice::Wait } else { Advice::Retry };
        };
        if blocked.fault.is_between_regions() {
            self.unreachable = Some((blocked.region.to_owned(), now));
            let is_imminent = policy == LossPolicy::Auto && within(proven, now, ACT_WITHIN);
            return if is_imminent { Advice::Wait } else { Advice::Retry };
        }
        self.server_failed = Some(now);
        if *state == RegionState::Recovering { Advice::Shrink } else { Advice::Wait }
    }

    /// Records a chain's failure. Returns since when it has lasted long enough to act on; `None` if it has not, or if
    /// there is no room to record it.
    fn complain(&mut self, now: Duration, blocked: Blocked<'_>) -> Option<Duration> {
        let Blocked { chunk, committed, region, .. } = blocked;
        if self.complaints.len() >= BLOCKED_MAX && !self.complaints.contains_key(&chunk) {
            // Any blocked chain is enough evidence of a failure, so a full table gives up only an entry that has not
            // been reported lately.
            let (&oldest, complaint) = self.complaints.iter().min_by_key(|(_, complaint)| complaint.last)?;
            if within(complaint.last, now, LOST_AFTER) {
                return None;
            }
            self.complaints.remove(&oldest);
        }
        // With `Cut`, the masters' own loss of contact confirms the failure. The record is backdated to spare the
        // writer a second attempt, which every change of leader would otherwise repeat.
        let first = if blocked.fault == Fault::Cut { now.saturating_sub(RETRY_UNTIL) } else { now };
        let new = || BlockedWrite { committed, region: region.to_owned(), first, last: now, proven: None };
        let complaint = self.complaints.entry(chunk).or_insert_with(new);
        // The record starts over if the chain has worked in between, fails in another region, or is too old.
        if complaint.committed != committed
            || complaint.region != region
            || !within(complaint.last, now, REMEMBER_FOR)
        {
            *complaint = new();
        }
        complaint.last = now;
        if !within(complaint.first, now, BLOCKED_AFTER) {
            complaint.proven.get_or_insert(now);
        }
        complaint.proven
    }

    /// Returns the state to log next, if it should change.
    pub fn decide(&mut self, now: Duration, seen: &Observation<'_>) -> Option<RegionState> {
        self.led_since.get_or_insert(now);
        self.follow_outage(now, seen);
        let lost = if seen.policy == LossPolicy::Auto { self.lost_region(now, seen) } else { None };
        if let RegionState::Degraded { by_operator, .. } = seen.state {
            return self.is_back(now, seen, *by_operator, lost).then_some(RegionState::Recovering);
        }
        if let Some(region) = lost {
            return Some(RegionState::Degraded { region: region.to_owned(), by_operator: false });
        }
        // `advise` lets a writer drop a failed server from its chain only in the state `Recovering`.
        let must_shrink_chain = self.server_failed.is_some_and(|at| within(at, now, ACT_WITHIN));
        let is_exposed = must_shrink_chain || seen.chunks == Chunks::Dependent || seen.regions.len() < 2;
        match seen.state {
            RegionState::Protected if is_exposed => Some(RegionState::Recovering),
            RegionState::Recovering if !is_exposed && seen.chunks == Chunks::Clean => {
                Some(RegionState::Protected)
            }
            _ => None,
        }
    }

    /// Returns the region that has been silent longest, or else one that chains cannot reach. Another must be up.
    fn lost_region<'a>(&self, now: Duration, seen: &Observation<'a>) -> Option<&'a str> {
        let silent = seen.regions.iter().filter(|region| !region.is_up && self.is_lost(region.heard, now));
        let unreachable = || {
            let (name, _) = self.unreachable.as_ref().filter(|(_, at)| within(*at, now, ACT_WITHIN))?;
            seen.regions.iter().find(|region| region.name == name)
        };
        let lost = silent.min_by_key(|region| region.heard).or_else(unreachable)?.name;
        seen.regions.iter().any(|region| region.is_up && region.name != lost).then_some(lost)
    }

    /// Keeps the record of the degraded region in step with the logged state.
    fn follow_outage(&mut self, now: Duration, seen: &Observation<'_>) {
        let degraded = seen.state.degraded();
        if let Some(over) = self.outage.take_if(|outage| Some(outage.region.as_str()) != degraded) {
            self.ended = Some((over, now));
        }
        let Some(region) = degraded else { return };
        if self.outage.is_none() {
            self.complaints.clear();
            self.unreachable = None;
        }
        let relapse = self
            .ended
            .as_ref()
            .filter(|(outage, at)| outage.region == region && within(*at, now, RELAPSE_WITHIN));
        let relapses = relapse.map_or(0, |(outage, _)| outage.relapses.saturating_add(1));
        let view = seen.regions.iter().find(|seen_region| seen_region.name == region);
        let is_silent = view.is_some_and(|view| !view.is_up && self.is_lost(view.heard, now));
        let outage = self.outage.get_or_insert_with(|| Outage {
            region: region.to_owned(),
            since: now,
            was_silent: false,
            serving_since: None,
            relapses,
        });
        outage.was_silent |= is_silent;
        // A region whose servers were all removed has nothing to wait for.
        let is_serving = view.is_none_or(|view| view.is_serving && !view.is_cut);
        outage.serving_since = is_serving.then(|| outage.serving_since.unwrap_or(now));
    }

    /// Whether the outage is over, or must give way to the loss of another region.
    fn is_back(&self, now: Duration, seen: &Observation<'_>, by_operator: bool, lost: Option<&str>) -> bool {
        let Some(outage) = &self.outage else { return false };
        // An operator may know of a fault that the leader cannot see.
        if by_operator && !outage.was_silent {
            return false;
        }
        let is_up = seen.regions.iter().any(|region| region.name == outage.region && region.is_up);
        let (first, longest) = RETRY_AFTER;
        let pause = first.saturating_mul(1 << outage.relapses.min(8)).min(longest);
        let has_paused = outage.was_silent || !within(outage.since, now, pause);
        let has_served = outage.serving_since.is_some_and(|since| !within(since, now, BACK_AFTER));
        // The two ends of a cut link take turns, so that neither waits for good. Each turn ends with its chunks
        // copied to a third region.
        let has_had_turn = seen.chunks == Chunks::Clean && !within(outage.since, now, TURN_MIN);
        // Only one region can be degraded. While this one is up, another lost one takes its place: at once if that is
        // down, and otherwise when this one has had its turn.
        let displaces =
            |region: &RegionView<'_>| Some(region.name) == lost && (!region.is_up || has_had_turn);
        let is_over = has_served && has_paused;
        let mut others = seen.regions.iter().filter(|region| region.name != outage.region);
        is_over || (is_up && others.any(displaces))
    }
}
