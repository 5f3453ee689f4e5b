//! Tracks the presumed leader. Pure: the time is an argument.
//!
//! There are two kinds of evidence. A *claim* comes from the master itself: it announces that it leads, or replies as
//! only a leader does. A *hint* comes from another master and may be stale. It is accepted only from the presumed
//! leader, in reply to a request sent under the current term, and only if it does not name a recently silent master.

use std::sync::Arc;
use std::time::Duration;

use super::Timers;

/// Maximum number of masters accepted from a leader's list.
pub(crate) const MASTERS_MAX: usize = 256;
/// Maximum number of tracked silent masters; the oldest is evicted first.
const SILENT_MAX: usize = MASTERS_MAX;

/// The presumed leader, with a number for each change.
#[derive(Debug)]
pub struct LeaderHint {
    configured: Vec<Arc<str>>,
    /// The configured masters and those reported by a leader.
    masters: Vec<Arc<str>>,
    /// The highest known epoch of the master group.
    epoch: u64,
    /// The masters that were unreachable, each with the time of its last failure.
    silent: Vec<(Arc<str>, Duration)>,
    leader: Arc<str>,
    /// Whether a master named the leader, as opposed to it being the next one to try.
    is_announced: bool,
    /// Counts the changes of the presumed leader. It is unrelated to the Raft term.
    term: u64,
    /// Counts the changes that a master has reported.
    updates: u64,
    timers: Timers,
}

/// A snapshot of the presumed leader.
#[derive(Debug, Clone)]
pub struct LeaderView {
    /// The address of the presumed leader.
    pub leader: Arc<str>,
    /// Incremented on each change, so that waiting callers notice.
    pub term: u64,
    /// Incremented on each change that a master reported, but not when the next master is merely tried.
    pub news: u64,
}

impl LeaderHint {
    /// Starts with the first of `masters` as the presumed leader.
    #[must_use]
    pub fn new(masters: &[String]) -> Self {
        let masters: Vec<Arc<str>> = masters.iter().map(|master| master.as_str().into()).collect();
        let leader = masters.first().cloned().unwrap_or_else(|| "".into());
        Self {
            configured: masters.clone(),
            masters,
            epoch: 0,
            silent: Vec::new(),
            leader,
            is_announced: false,
            term: 1,
            updates: 1,
            timers: Timers::default(),
        }
    }

    /// Adapts to the cluster's round-trip time.
    pub fn set_timers(&mut self, timers: Timers) {
        self.timers = timers;
    }

    /// Records the master addresses reported by the leader.
    pub fn set_masters(&mut self, addresses: &[String]) {
        let is_new = |address: &&String| !self.configured.iter().any(|known| **known == ***address);
        let new: Vec<Arc<str>> = addresses
            .iter()
            .filter(is_new)
            .take(MASTERS_MAX)
            .map(|address| address.as_str().into())
            .collect();
        self.masters = self.configured.iter().cloned().chain(new).collect();
    }

    /// Replaces the masters that were given at the start, unless there are none.
    pub(crate) fn set_configured(&mut self, addresses: &[String]) {
        if addresses.is_empty() {
            return;
        }
        let reported: Vec<String> =
            self.masters[self.configured.len()..].iter().map(ToString::to_string).collect();
        self.configured = addresses.iter().take(MASTERS_MAX).map(|address| address.as_str().into()).collect();
        // A stable order makes `pass` visit every master.
        self.configured.sort();
        self.set_masters(&reported);
    }

    /// Returns all known masters.
    #[must_use]
    pub fn masters(&self) -> &[Arc<str>] {
        &self.masters
    }

    /// Returns the highest known epoch of the master group.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether to accept a master that reports this epoch. A lower epoch than the highest known means that the group
    /// was force-recovered without it. A master that is in no group yet reports 0. A higher epoch is remembered.
    pub fn is_current(&mut self, epoch: u64) -> bool {
        self.epoch = self.epoch.max(epoch);
        epoch == 0 || epoch == self.epoch
    }

    /// Returns the current snapshot.
    #[must_use]
    pub fn now(&self) -> LeaderView {
        LeaderView { leader: Arc::clone(&self.leader), term: self.term, news: self.updates }
    }

    /// Returns a number that increases with each change of the presumed leader.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns a number that increases with each change that a master reported.
    #[must_use]
    pub fn updates(&self) -> u64 {
        self.updates
    }

    /// Records that `address` claims to be the leader. Returns whether that is new.
    pub fn claimed(&mut self, address: &str) -> bool {
        self.silent.retain(|(silent, _)| **silent != *address);
        self.learn(address)
    }

    /// Records that the presumed leader of `term` named another. Returns whether the hint is accepted.
    pub fn hinted(&mut self, term: u64, address: &str, now: Duration) -> bool {
        term == self.term && !self.is_silent(address, now) && self.learn(address)
    }

    /// Records that the leader of `term` was unreachable.
    pub fn silent(&mut self, term: u64, address: &str, now: Duration) {
        self.silent.retain(|(silent, _)| **silent != *address);
        if self.silent.len() >= SILENT_MAX {
            self.silent.remove(0);
        }
        self.silent.push((address.into(), now));
        self.pass(term, now);
    }

    /// Moves on from the presumed leader of `term` to the next master, preferring one that was not recently silent.
    pub fn pass(&mut self, term: u64, now: Duration) {
        if term != self.term {
            return;
        }
        let at = self.masters.iter().position(|master| *master == self.leader);
        let first = at.map_or(0, |at| at + 1);
        let mut in_turn = self.masters.iter().cycle().skip(first).take(self.masters.len());
        let next = in_turn.clone().find(|master| !self.is_silent(master, now)).or_else(|| in_turn.next());
        if let Some(next) = next {
            self.leader = Arc::clone(next);
            self.is_announced = false;
            self.term += 1;
        }
    }

    /// Adopts a leader that a master has named. Returns whether that is new.
    fn learn(&mut self, address: &str) -> bool {
        if address.is_empty() || (self.is_announced && *self.leader == *address) {
            return false;
        }
        if *self.leader != *address {
            self.leader = address.into();
            self.term += 1;
        }
        self.is_announced = true;
        self.updates += 1;
        true
    }

    fn is_silent(&self, address: &str, now: Duration) -> bool {
        let distrust = self.timers.distrust_master();
        self.silent
            .iter()
            .any(|(silent, since)| **silent == *address && now.saturating_sub(*since) < distrust)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn three() -> LeaderHint {
        LeaderHint::new(&["a".to_owned(), "b".to_owned(), "c".to_owned()])
    }

    fn leader(hint: &LeaderHint) -> String {
        hint.now().leader.to_string()
    }

    #[test]
    fn stale_hint_to_dead_leader_is_ignored() {
        let mut hint = three();
        hint.silent(1, "a", NOW);
        assert_eq!(leader(&hint), "b");
        assert!(!hint.hinted(hint.term(), "a", NOW), "an old hint");
        hint.pass(hint.term(), NOW);
        assert_eq!(leader(&hint), "c");
        hint.pass(hint.term(), NOW);
        assert_eq!(leader(&hint), "b", "the dead one is passed over");
        assert!(hint.hinted(hint.term(), "a", NOW + hint.timers.distrust_master()), "later it may be back");
    }

    #[test]
    fn claim_overrides_silence() {
        let mut hint = three();
        hint.silent(1, "a", NOW);
        assert!(hint.claimed("a"));
        assert_eq!(leader(&hint), "a");
        assert!(!hint.claimed("a"), "no update");
    }

    #[test]
    fn reply_from_older_term_is_ignored() {
        let mut hint = three();
        let requested_under = hint.term();
        assert!(hint.claimed("b"));
        assert!(!hint.hinted(requested_under, "c", NOW));
        hint.pass(requested_under, NOW);
        hint.silent(requested_under, "a", NOW);
        assert_eq!(leader(&hint), "b");
    }

    #[test]
    fn silent_masters_are_tried_in_turn() {
        let mut hint = three();
        let mut tried = Vec::new();
        for _ in 0..6 {
            let now = hint.now();
            tried.push(now.leader.to_string());
            hint.silent(now.term, &now.leader, NOW);
        }
        assert_eq!(tried, ["a", "b", "c", "a", "b", "c"]);
    }

    #[test]
    fn concurrent_failures_advance_once() {
        let mut hint = three();
        let now = hint.now();
        for _ in 0..8 {
            hint.silent(now.term, &now.leader, NOW);
        }
        assert_eq!(leader(&hint), "b");
    }

    #[test]
    fn unconfigured_leader_is_followed_then_dropped() {
        let mut hint = three();
        assert!(hint.hinted(1, "x", NOW));
        assert_eq!(leader(&hint), "x");
        hint.silent(hint.term(), "x", NOW);
        assert_eq!(leader(&hint), "a");
        assert!(!hint.claimed(""), "an empty address is ignored");
    }

    #[test]
    fn trying_next_master_is_no_update() {
        let mut hint = three();
        let updates = hint.updates();
        hint.pass(hint.term(), NOW);
        assert_eq!(hint.updates(), updates);
        let term = hint.term();
        assert!(hint.claimed("b"), "its claim is an update for waiters");
        assert_ne!(hint.updates(), updates);
        assert_eq!(hint.term(), term, "the term is unchanged");
    }

    #[test]
    fn silent_list_is_bounded() {
        let mut hint = three();
        for number in 0..2 * SILENT_MAX {
            hint.silent(0, &number.to_string(), NOW);
        }
        assert_eq!(hint.silent.len(), SILENT_MAX);
    }

    #[test]
    fn master_list_follows_membership() {
        let mut hint = LeaderHint::new(&["a".to_owned(), "b".to_owned()]);
        hint.set_masters(&["b".to_owned(), "c".to_owned()]);
        let mut tried = Vec::new();
        for _ in 0..3 {
            hint.pass(hint.term(), NOW);
            tried.push(hint.now().leader.to_string());
        }
        assert_eq!(tried, ["b", "c", "a"]);
        hint.set_masters(&["b".to_owned()]);
        assert_eq!(hint.masters().len(), 2);
    }

    #[test]
    fn new_voters_of_a_cell_replace_the_old() {
        let mut hint = three();
        hint.set_masters(&["x".to_owned()]);
        hint.set_configured(&["d".to_owned(), "a".to_owned()]);
        hint.set_configured(&[]);
        assert_eq!(hint.masters(), ["a".into(), "d".into(), "x".into()]);
    }

    #[test]
    fn master_of_older_epoch_is_rejected() {
        let mut hint = LeaderHint::new(&["a".to_owned()]);
        assert!(hint.is_current(1) && hint.is_current(0));
        assert!(hint.is_current(2) && !hint.is_current(1) && hint.is_current(2) && hint.is_current(0));
    }
}
