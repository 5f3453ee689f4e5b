//! Compares the state hashes of replicas. Each master records the rolling hash of its state at certain indexes; the
//! leader compares the records and identifies a diverged replica.
//!
//! Pure: messaging and the handling of a diverged replica are implemented elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::MasterId;

/// The hash is recorded at every index that is a multiple of this: often enough to detect divergence within about a
/// second under load, and rarely enough that the retained hashes reach back past the slowest replica.
pub(crate) const RECORD_EVERY: u64 = 64;
/// The number of most recent hashes kept for each master.
const RECORDS_MAX: usize = 64;
/// The maximum number of masters whose hashes are kept. Groups are far smaller.
const PEERS_MAX: usize = 64;

/// A replica whose state has diverged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Divergence {
    /// The first index at which the hashes differ. The divergence happened after the previous recorded index.
    pub(crate) at: u64,
    /// The diverged member. The leader is named first if it is among several.
    pub(crate) member: MasterId,
    /// The member's hash.
    pub(crate) theirs: u64,
    /// The hash of the majority, or the leader's where there is none.
    pub(crate) majority: u64,
}

/// One master's hashes by index.
#[derive(Clone, Debug, Default)]
struct History(BTreeMap<u64, u64>);

impl History {
    /// Records a hash and returns whether it is new. A hash of 0 means unknown.
    fn add(&mut self, index: u64, digest: u64) -> bool {
        if digest == 0 || index == 0 || !index.is_multiple_of(RECORD_EVERY) {
            return false;
        }
        let before = self.0.insert(index, digest);
        if self.0.len() > RECORDS_MAX {
            self.0.pop_first();
        }
        before != Some(digest)
    }
}

/// A cached verdict and the members that it covers.
#[derive(Clone, Debug)]
struct CachedVerdict {
    members: Vec<MasterId>,
    own: MasterId,
    verdict: Option<Divergence>,
}

/// This master's hashes and, on the leader, those of the others.
#[derive(Clone, Debug, Default)]
pub(crate) struct Digests {
    own: History,
    others: BTreeMap<MasterId, History>,
    /// The last verdict, cached until a new hash is recorded. Every message needs the verdict, but few carry a new
    /// hash.
    judged: Option<CachedVerdict>,
    #[cfg(test)]
    computed: usize,
}

impl Digests {
    /// Creates an empty record.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Records the state's hash if the index is due. Call after every applied entry. A `digest` of 0 is unknown and is
    /// ignored.
    pub(crate) fn record(&mut self, index: u64, digest: u64) {
        let is_new = self.own.add(index, digest);
        if is_new {
            self.judged = None;
        }
    }

    /// Returns the index and hash that this master recorded last, which it reports to the leader.
    #[must_use]
    pub(crate) fn latest(&self) -> Option<(u64, u64)> {
        self.own.0.last_key_value().map(|(&index, &digest)| (index, digest))
    }

    /// Returns this master's hash at `index`, if still retained.
    #[must_use]
    pub(crate) fn recorded(&self, index: u64) -> Option<u64> {
        self.own.0.get(&index).copied()
    }

    /// Records a hash reported by another master. Duplicates are harmless.
    pub(crate) fn record_peer(&mut self, peer: MasterId, index: u64, digest: u64) {
        let fits = self.others.len() < PEERS_MAX || self.others.contains_key(&peer);
        if !fits {
            return;
        }
        let is_new = self.others.entry(peer).or_default().add(index, digest);
        if is_new {
            self.judged = None;
        }
    }

    /// Drops the hashes of masters that have left the group.
    pub(crate) fn retain(&mut self, members: &[MasterId]) {
        let before = self.others.len();
        self.others.retain(|peer, _| members.contains(peer));
        if self.others.len() < before {
            self.judged = None;
        }
    }

    /// Returns a diverged replica, if one can be identified yet. At the lowest index where two hashes differ, it is a
    /// member that disagrees with the strict majority (at least two) of the known hashes. A tie waits until all
    /// `members` (voters and learners) have reported that index; if there is still no majority, the leader's hash
    /// prevails and the peer is named. `own` is the calling leader. The result is stable until it is acted on.
    #[must_use]
    pub(crate) fn verdict(&mut self, members: &[MasterId], own: MasterId) -> Option<Divergence> {
        if let Some(judged) = &self.judged
            && judged.own == own
            && judged.members == members
        {
            return judged.verdict;
        }
        let verdict = self.compute(members, own);
        self.judged = Some(CachedVerdict { members: members.to_vec(), own, verdict });
        #[cfg(test)]
        {
            self.computed += 1;
        }
        verdict
    }

    /// Computes the verdict from all recorded hashes.
    fn compute(&self, members: &[MasterId], own: MasterId) -> Option<Divergence> {
        let members: BTreeSet<MasterId> = members.iter().copied().chain([own]).collect();
        let history: BTreeMap<MasterId, &History> =
            members.iter().filter_map(|&member| Some((member, self.history(member, own)?))).collect();
        let indexes: BTreeSet<u64> = history.values().flat_map(|history| history.0.keys().copied()).collect();
        indexes.into_iter().find_map(|at| {
            let reported =
                history.iter().filter_map(|(&member, history)| Some((member, *history.0.get(&at)?)));
            judge(at, &reported.collect(), members.len(), own)
        })
    }

    fn history(&self, member: MasterId, own: MasterId) -> Option<&History> {
        if member == own { Some(&self.own) } else { self.others.get(&member) }
    }
}

/// Returns the verdict on the hashes reported for one index, in a group of `members` masters.
fn judge(at: u64, reported: &BTreeMap<MasterId, u64>, members: usize, own: MasterId) -> Option<Divergence> {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for &digest in reported.values() {
        *counts.entry(digest).or_default() += 1;
    }
    if counts.len() < 2 {
        return None;
    }
    let majority = counts.iter().find(|&(_, &count)| count >= 2 && 2 * count > reported.len());
    let majority = match majority {
        Some((&digest, _)) => digest,
        None if reported.len() < members => return None,
        None => *reported.get(&own)?,
    };
    let wrong = |member: &MasterId| reported.get(member).copied().filter(|&theirs| theirs != majority);
    let member = [&own].into_iter().chain(reported.keys()).find(|member| wrong(member).is_some())?;
    Some(Divergence { at, member: *member, theirs: wrong(member)?, majority })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const OWN: MasterId = MasterId::new(1, 0);

    fn members(count: u16) -> Vec<MasterId> {
        (1..=count).map(|number| MasterId::new(number, 0)).collect()
    }

    /// Returns the hashes of members 1 (the leader), 2 and so on at one index; 0 means not reported.
    fn at(index: u64, digests: &[u64]) -> Digests {
        let mut all = Digests::new();
        all.record(index, digests[0]);
        for (&digest, &peer) in digests.iter().zip(&members(9)).skip(1) {
            all.record_peer(peer, index, digest);
        }
        all
    }

    fn named(digests: &[u64]) -> Option<(u64, u64, u64)> {
        let count = u16::try_from(digests.len()).unwrap();
        let verdict = at(256, digests).verdict(&members(count), OWN)?;
        assert_eq!(verdict.at, 256);
        Some((verdict.member.raw(), verdict.theirs, verdict.majority))
    }

    #[test]
    fn equal_digests_give_no_verdict() {
        assert_eq!(named(&[7, 7, 7]), None);
        assert_eq!(named(&[7, 0, 0]), None);
        assert_eq!(named(&[0, 7, 7]), None);
        assert_eq!(Digests::new().verdict(&members(3), OWN), None);
    }

    #[test]
    fn minority_replica_is_identified() {
        assert_eq!(named(&[7, 7, 8]), Some((3, 8, 7)));
        assert_eq!(named(&[7, 8, 7, 9, 7]), Some((2, 8, 7)));
        assert_eq!(named(&[7, 0, 7, 9, 0]), Some((4, 9, 7)));
    }

    #[test]
    fn diverged_leader_is_identified_first() {
        assert_eq!(named(&[8, 7, 7]), Some((1, 8, 7)));
        assert_eq!(named(&[9, 8, 7, 7, 7]), Some((1, 9, 7)));
        assert_eq!(named(&[7, 7, 9, 8, 7]), Some((3, 9, 7)));
    }

    #[test]
    fn tie_waits_for_remaining_members() {
        assert_eq!(named(&[7, 8, 0]), None);
        assert_eq!(named(&[0, 7, 8]), None);
        assert_eq!(named(&[7, 7, 8, 8, 0]), None);
    }

    #[test]
    fn leader_wins_without_majority() {
        assert_eq!(named(&[7, 8]), Some((2, 8, 7)));
        assert_eq!(named(&[7, 8, 9]), Some((2, 8, 7)));
        assert_eq!(named(&[7, 8, 8, 7]), Some((2, 8, 7)));
    }

    #[test]
    fn digests_are_recorded_at_intervals() {
        let mut all = Digests::new();
        for index in 0..RECORD_EVERY {
            all.record(index, 5);
        }
        assert_eq!(all.latest(), None);
        all.record(RECORD_EVERY, 6);
        all.record(RECORD_EVERY + 1, 7);
        all.record(2 * RECORD_EVERY, 0);
        assert_eq!(all.latest(), Some((RECORD_EVERY, 6)));
        all.record_peer(MasterId::new(2, 0), RECORD_EVERY - 1, 9);
        all.record_peer(MasterId::new(2, 0), 0, 9);
        all.record_peer(MasterId::new(2, 0), RECORD_EVERY, 0);
        assert_eq!(all.verdict(&members(2), OWN), None);
    }

    #[test]
    fn verdict_names_first_differing_index() {
        let mut all = at(256, &[7, 7, 7]);
        for (index, theirs) in [(512, 1), (768, 2)] {
            all.record(index, 9);
            all.record_peer(MasterId::new(2, 0), index, 9);
            all.record_peer(MasterId::new(3, 0), index, theirs);
        }
        let member = MasterId::new(3, 0);
        let differs = Divergence { at: 512, member, theirs: 1, majority: 9 };
        assert_eq!(all.verdict(&members(3), OWN), Some(differs));
    }

    #[test]
    fn removed_member_is_ignored() {
        let mut all = at(256, &[7, 8, 8]);
        assert_eq!(all.verdict(&members(1), OWN), None);
        assert_eq!(all.verdict(&members(3), OWN).map(|differs| differs.member), Some(OWN));
        all.retain(&members(1));
        assert_eq!(all.verdict(&members(3), OWN), None);
    }

    #[test]
    fn digest_history_is_bounded() {
        let mut all = Digests::new();
        for step in 1..=200 {
            all.record(step * RECORD_EVERY, step);
            all.record_peer(MasterId::new(2, 0), step * RECORD_EVERY, step);
            all.record_peer(MasterId::from_raw(100 + step), RECORD_EVERY, step);
        }
        assert_eq!(all.own.0.len(), RECORDS_MAX);
        assert_eq!(all.others[&MasterId::new(2, 0)].0.len(), RECORDS_MAX);
        assert_eq!(all.others.len(), PEERS_MAX);
        assert_eq!(all.latest(), Some((200 * RECORD_EVERY, 200)));
    }

    #[test]
    fn verdict_is_cached_until_new_digest() {
        let mut all = at(256, &[7, 7, 7]);
        let second = MasterId::new(2, 0);
        let ask = |all: &mut Digests, count: u16| (all.verdict(&members(count), OWN), all.computed).1;
        assert_eq!(ask(&mut all, 3), 1);
        for _ in 0..9 {
            all.record(256, 7);
            all.record(257, 9);
            all.record_peer(second, 256, 7);
            all.record_peer(second, 512, 0);
            all.retain(&members(3));
            assert_eq!(ask(&mut all, 3), 1);
        }
        all.record(512, 5);
        assert_eq!((ask(&mut all, 3), ask(&mut all, 3)), (2, 2));
        all.record_peer(second, 512, 6);
        assert_eq!((ask(&mut all, 3), ask(&mut all, 3)), (3, 3));
        all.record_peer(second, 512, 5);
        assert_eq!((ask(&mut all, 3), ask(&mut all, 3)), (4, 4));
        assert_eq!((ask(&mut all, 2), ask(&mut all, 2)), (5, 5));
        all.retain(&members(2));
        assert_eq!((ask(&mut all, 2), ask(&mut all, 2)), (6, 6));
        assert_eq!((all.verdict(&members(2), second), all.computed).1, 7);
    }

    /// The reference implementation: scans every hash ever recorded, using each member's last report for an index.
    fn naive(history: &[(u64, u64, u64)], count: u64) -> Option<(u64, u64, u64, u64)> {
        let word = |member, index| {
            let by = history.iter().rev().find(|&&(m, i, _)| (m, i) == (member, index));
            by.map(|&(_, _, digest)| digest)
        };
        for index in (0..40).map(|step| step * RECORD_EVERY) {
            let reported: Vec<(u64, u64)> =
                (1..=count).filter_map(|member| Some((member, word(member, index)?))).collect();
            if reported.iter().all(|(_, digest)| *digest == reported[0].1) {
                continue;
            }
            let votes = |digest: u64| reported.iter().filter(|(_, other)| *other == digest).count();
            let winner = reported.iter().map(|(_, digest)| *digest).find(|&digest| {
                let votes = votes(digest);
                votes > 1 && votes > reported.len() - votes
            });
            let right = match winner {
                Some(digest) => digest,
                None if reported.len() as u64 == count => word(1, index).unwrap(),
                None => continue,
            };
            let (member, theirs) = reported.iter().copied().find(|(_, digest)| *digest != right).unwrap();
            return Some((index, member, theirs, right));
        }
        None
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2000) })]

        #[test]
        fn verdict_matches_reference_model(
            count in 1u16..6,
            reports in vec((1u64..6, 1u64..8, 1u64..4), 0..40),
        ) {
            let reports: Vec<_> = reports
                .into_iter()
                .filter(|&(member, ..)| member <= count.into())
                .map(|(member, step, digest)| (member, step * RECORD_EVERY, digest))
                .collect();
            let mut all = Digests::new();
            for (reported, &(member, index, digest)) in (1..).zip(&reports) {
                if member == 1 {
                    all.record(index, digest);
                } else {
                    all.record_peer(MasterId::from_raw(member), index, digest);
                }
                let verdict = all.verdict(&members(count), OWN);
                let verdict = verdict.map(|Divergence { at, member, theirs, majority }| (at, member.raw(), theirs, majority));
                prop_assert_eq!(verdict, naive(&reports[..reported], count.into()));
            }
        }
    }
}
