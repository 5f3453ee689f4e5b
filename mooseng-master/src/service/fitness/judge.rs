//! Decides whether this master, as the leader of one cell, must give way, and to whom. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use mooseng_protocol::schema::CellFitness;
use mooseng_types::{CellId, MasterId};

use super::contacts::{ClientHash, Contact, Contacts, Machine};
use super::reports::Reports;
use super::unreached::Unreached;

/// The fewest client machines that can depose a leader by failing to reach it. One bad link must never suffice.
const WITNESSES_MIN: usize = 2;
/// The shortest silence of a client that counts. It is less than the default session timeout.
const SILENCE_MIN: Duration = Duration::from_secs(6);
/// A client that waits for a reply repeats its request sooner than this.
const REQUEST_SILENCE: Duration = Duration::from_secs(12);
/// How long commits stall before the leader asks the followers why, and before it blames its own link.
const STALL_CONCERN: Duration = Duration::from_secs(3);
const STALL_MAX: Duration = Duration::from_secs(8);
/// How long a fault lasts before the leader gives way. That doubles each time, in case giving way does not help.
const HOLD_OFF: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 8;
/// The doubling ends once this master has led for this long without a fault.
const CALM_AFTER: Duration = Duration::from_secs(30);

/// What a leader does about its fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::service) enum Decision {
    HandOver(MasterId),
    /// No voter has the whole log, so the others must elect a leader.
    Resign,
}

/// Why a leader cannot serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::service) enum Fault {
    LostEntries,
    WrongClock,
    Chunkservers,
    Clients,
}

/// Another voter of the group.
#[derive(Clone, Copy, Debug)]
pub(in crate::service) struct Voter {
    pub(in crate::service) id: MasterId,
    pub(in crate::service) can_take_over: bool,
    pub(in crate::service) is_full: bool,
}

/// What a leader knows.
#[derive(Clone, Copy, Debug)]
pub(in crate::service) struct Observation<'a> {
    pub(in crate::service) own: MasterId,
    /// Whether it reads requests and accepts connections promptly. Otherwise a client's silence is no evidence.
    pub(in crate::service) is_listening: bool,
    /// The commit index, if the log has later entries that wait to be committed.
    pub(in crate::service) commit_pending: Option<u64>,
    pub(in crate::service) voters: &'a [Voter],
    pub(in crate::service) reports: &'a Reports,
    /// The addresses of the chunkservers that reach it.
    pub(in crate::service) server_hosts: &'a BTreeSet<IpAddr>,
}

/// One master's evidence about one cell.
#[derive(Debug)]
pub(in crate::service) struct FitnessCheck {
    cell: CellId,
    /// A client that the leader serves sends a keep-alive within this time.
    keep_alive_within: Duration,
    /// The term and the leader to which `contacts` and the times below refer.
    reign: (u64, Option<MasterId>),
    pub(in crate::service) contacts: Contacts,
    listening_since: Duration,
    /// The commit index that has not moved although entries wait, and since when.
    stall: Option<(u64, Duration)>,
    /// When the present fault was first seen; `None` if there is none.
    faulty_since: Option<Duration>,
    /// When a fault was last seen, or else when the reign began.
    calm_since: Duration,
    /// How many times `HOLD_OFF` is doubled.
    doublings: u32,
    /// The clients that failed to reach this master while it led, and have not reached it since.
    pub(in crate::service) unreached: Unreached,
    /// Whether this master's log entries failed to arrive while it led, and no large packet of it has arrived since.
    pub(in crate::service) loses_entries: bool,
}

impl FitnessCheck {
    pub(in crate::service) fn new(cell: CellId, session_timeout: Duration, now: Duration) -> Self {
        Self {
            cell,
            keep_alive_within: SILENCE_MIN.max(session_timeout * 3 / 5),
            reign: (0, None),
            contacts: Contacts::default(),
            listening_since: now,
            stall: None,
            faulty_since: None,
            calm_since: now,
            doublings: 0,
            unreached: Unreached::default(),
            loses_entries: false,
        }
    }

    /// Returns the leader as of the last call of [`Self::follow`].
    pub(in crate::service) fn leader(&self) -> Option<MasterId> {
        let (_, leader) = self.reign;
        leader
    }

    /// Forgets the evidence that is old, or about an earlier leader.
    pub(in crate::service) fn follow(&mut self, term: u64, leader: Option<MasterId>, now: Duration) {
        self.contacts.expire(now.saturating_sub(self.keep_alive_within.max(REQUEST_SILENCE)));
        if self.reign != (term, leader) {
            self.reign = (term, leader);
            self.contacts = Contacts::default();
            self.listening_since = now;
            self.stall = None;
            self.faulty_since = None;
            self.calm_since = now;
        }
    }

    /// Whether commits have stalled for so long that the followers must report on their logs.
    pub(in crate::service) fn is_stalled(&self, now: Duration) -> bool {
        self.stall.is_some_and(|(_, since)| now >= since + STALL_CONCERN)
    }

    /// As leader: returns the fault for which to give way now, and how.
    pub(in crate::service) fn decide(
        &mut self,
        seen: &Observation<'_>,
        now: Duration,
    ) -> Option<(Fault, Decision)> {
        if !seen.is_listening {
            self.listening_since = now;
        }
        self.stall = match (self.stall, seen.commit_pending) {
            (Some((stalled, since)), Some(index)) if stalled == index => Some((index, since)),
            (_, Some(index)) => Some((index, now)),
            (_, None) => None,
        };
        let Some((fault, decision)) = self.diagnose(seen, now) else {
            self.faulty_since = None;
            if now >= self.calm_since + CALM_AFTER {
                self.doublings = 0;
            }
            return None;
        };
        self.calm_since = now;
        let since = *self.faulty_since.get_or_insert(now);
        if now < since + HOLD_OFF * (1 << self.doublings) {
            return None;
        }
        // If no other master would do better, this one keeps leading despite its fault.
        let decision = decision?;
        self.faulty_since = None;
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        Some((fault, decision))
    }

    /// Returns the leader's fault, if it has one, and the remedy, if another master would do better.
    fn diagnose(&mut self, seen: &Observation<'_>, now: Duration) -> Option<(Fault, Option<Decision>)> {
        let cell = self.cell;
        let is_fit = |voter: &&Voter| seen.reports.is_fit(voter.id, cell, now);
        let fit: Vec<&Voter> = seen.voters.iter().filter(is_fit).collect();
        if self.are_entries_lost(seen, now) {
            self.loses_entries = true;
            let decision = if fit.is_empty() { None } else { Some(Decision::Resign) };
            return Some((Fault::LostEntries, decision));
        }
        // A client is stranded at a voter if that keeps redirecting it, and it never arrives here. Only the voters
        // whose stranded clients are a majority are kept.
        let mut stranded: BTreeMap<MasterId, _> =
            seen.voters.iter().map(|voter| (voter.id, self.stranded_at(voter.id, seen, now))).collect();
        stranded.retain(|voter, clients| self.are_majority(clients, *voter, seen, now));
        if let Some(clients) = stranded.values().max_by_key(|clients| clients.len()) {
            let mut unaffected = self.served_besides(clients, now);
            unaffected.extend(seen.server_hosts.iter().copied().map(Machine::At));
            self.unreached = Unreached::new(clients, unaffected);
        }
        let fault = if seen.reports.has_wrong_clock(seen.own) {
            Fault::WrongClock
        } else if seen.reports.is_cut_off(seen.own, now) {
            Fault::Chunkservers
        } else if stranded.is_empty() {
            return None;
        } else {
            Fault::Clients
        };
        let is_better = |voter: &&Voter| fault != Fault::Clients || stranded.contains_key(&voter.id);
        let rank = |voter: &&Voter| {
            let clients = stranded.get(&voter.id).map_or(0, BTreeMap::len);
            (!voter.is_full, clients, seen.reports.chunkservers(voter.id))
        };
        let successor =
            fit.into_iter().filter(|voter| voter.can_take_over).filter(is_better).max_by_key(rank);
        Some((fault, successor.map(|voter| Decision::HandOver(voter.id))))
    }

    /// Returns a voter's report, if it is about this leader.
    fn report_of<'a>(&self, voter: MasterId, seen: &Observation<'a>) -> Option<&'a CellFitness> {
        let (term, _) = self.reign;
        seen.reports.of_cell(voter, self.cell).filter(|report| report.term == term)
    }

    /// Whether commits stall although followers that form a majority have idle logs. If their disks were slow, their
    /// logs would be busy, so the leader's entries must be getting lost on the way.
    fn are_entries_lost(&self, seen: &Observation<'_>, now: Duration) -> bool {
        let is_idle =
            |voter: &&Voter| self.report_of(voter.id, seen).is_some_and(|report| report.awaits_entries);
        let idle = seen.voters.iter().filter(is_idle).count();
        let voters_with_leader = seen.voters.len() + 1;
        self.stall.is_some_and(|(_, since)| now >= since + STALL_MAX) && 2 * idle > voters_with_leader
    }

    /// Returns the stranded clients of a voter: those that it keeps redirecting, but that do not arrive at this leader.
    /// Each comes with the kind of contact that the leader misses.
    fn stranded_at(
        &self,
        voter: MasterId,
        seen: &Observation<'_>,
        now: Duration,
    ) -> BTreeMap<ClientHash, Contact> {
        let mut stranded = BTreeMap::new();
        let Some(report) = self.report_of(voter, seen) else { return stranded };
        let silence = |hash: ClientHash, contact: Contact| {
            let last = self.contacts.last(hash, contact).unwrap_or_default();
            now.saturating_sub(last.max(self.listening_since))
        };
        for hash in &report.redirected_requests {
            if silence(*hash, Contact::Request) >= REQUEST_SILENCE {
                stranded.insert(*hash, Contact::Request);
            }
        }
        for hash in report.redirected_requests.iter().chain(&report.redirected_keep_alives) {
            if silence(*hash, Contact::KeepAlive) >= self.keep_alive_within.min(REQUEST_SILENCE) {
                stranded.insert(*hash, Contact::KeepAlive);
            }
        }
        stranded
    }

    /// Returns the machines that the leader serves, except those of the stranded clients.
    fn served_besides(&self, stranded: &BTreeMap<ClientHash, Contact>, now: Duration) -> BTreeSet<Machine> {
        let mut served = self.contacts.machines_since(now.saturating_sub(self.keep_alive_within));
        for machine in stranded.keys().filter_map(|hash| self.contacts.machine_of(*hash)) {
            served.remove(&machine);
        }
        served
    }

    /// Whether the stranded machines outnumber those that the leader serves and that might not reach the voter.
    fn are_majority(
        &self,
        stranded: &BTreeMap<ClientHash, Contact>,
        voter: MasterId,
        seen: &Observation<'_>,
        now: Duration,
    ) -> bool {
        if stranded.len() < WITNESSES_MIN {
            return false;
        }
        let mut served = self.served_besides(stranded, now);
        // The heartbeats of a chunkserver show that a mount on its host reaches the voter too.
        if seen.reports.chunkservers(voter) >= seen.reports.chunkservers(seen.own) {
            for host in seen.server_hosts {
                served.remove(&Machine::At(*host));
            }
        }
        stranded.len() > served.len()
    }
}
