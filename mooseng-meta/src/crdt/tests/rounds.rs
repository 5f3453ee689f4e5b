//! Collection against late rounds, eviction and forced recovery. The reference never collects.

use proptest::prelude::*;

use super::laws::{Local, local};
use super::*;

const MEMBERS: usize = 3;

/// One path in one member.
#[derive(Clone, Debug, Default)]
struct Member {
    entry: Entry,
    known: VersionVector,
    /// The vectors of the last rounds merged.
    acknowledged: [VersionVector; MEMBERS],
    /// The versions that the member has heard of, and those of them that it has heard to be superseded.
    reference: (Vec<Dot>, Vec<Dot>),
}

impl Member {
    fn change(&mut self, actor: Actor, local: Local) {
        let dot = self.known.next_dot(actor);
        self.reference.1.extend(local.apply(&mut self.entry, dot));
        self.reference.0.extend(self.entry.version(dot).map(|version| version.dot));
    }

    /// Merges a full round.
    fn pull(&mut self, id: usize, source: &Self) {
        let was_absent = self.entry == Entry::default();
        self.entry.merge_round(&self.known, &source.entry, &source.known);
        if was_absent && self.entry.is_collectable(&self.known) {
            self.entry = Entry::default();
        }
        self.known.join(&source.known);
        self.acknowledged[id] = source.known.clone();
        for (ours, theirs) in
            [(&mut self.reference.0, &source.reference.0), (&mut self.reference.1, &source.reference.1)]
        {
            ours.extend(theirs);
            ours.sort_unstable();
            ours.dedup();
        }
    }

    fn collect(&mut self, own: usize, members: usize) {
        let others = (0..members).filter(|&id| id != own);
        let stable = others.fold(self.known.clone(), |stable, id| stable.meet(&self.acknowledged[id]));
        if self.entry.is_collectable(&stable) {
            self.entry = Entry::default();
        }
    }

    fn matches_reference(&self) -> bool {
        let live: Vec<_> = self.reference.0.iter().filter(|dot| !self.reference.1.contains(dot)).collect();
        live.len() == self.entry.versions().len()
            && live.iter().all(|&&dot| self.entry.version(dot).is_some())
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Change(Local),
    RemoveAll,
    /// Merges a member's state of so many steps ago.
    Pull(usize, usize),
    /// Exchanges rounds among all members.
    Settle,
    /// Returns to the state of so many steps ago, in a new epoch.
    Recover(usize),
    /// Evicts the last member.
    Evict,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => local().prop_map(Step::Change),
        6 => Just(Step::RemoveAll),
        16 => (0..MEMBERS, prop_oneof![Just(0), 0..20usize]).prop_map(|(id, age)| Step::Pull(id, age)),
        3 => Just(Step::Settle),
        2 => (0..20usize).prop_map(Step::Recover),
        1 => Just(Step::Evict),
    ]
}

fn settle(members: &mut [Member]) {
    let count = members.len();
    for _ in 0..3 {
        for (to, from) in (0..count * count).map(|at| (at / count, at % count)) {
            let source = members[from].clone();
            members[to].pull(from, &source);
        }
    }
}

fn remove_all(member: &mut Member, actor: Actor) {
    member.reference.1.extend(member.entry.versions().iter().map(|version| version.dot));
    while let Some(on) = member.entry.versions().first().map(|version| version.dot) {
        member.entry.remove(on, member.known.next_dot(actor));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    #[test]
    fn collection_loses_and_revives_nothing(steps in prop::collection::vec((0..MEMBERS, step()), 1..80)) {
        let mut members = vec![Member::default(); MEMBERS];
        let mut actors = [0, 1, 2].map(|cell| dot(cell, 1).actor);
        let (mut past, mut count) = (vec![members.clone()], MEMBERS);
        for (id, step) in steps {
            let (id, then) = (id % count, |age: usize| &past[past.len().saturating_sub(age + 1)]);
            match step {
                Step::Change(local) => members[id].change(actors[id], local),
                Step::RemoveAll => remove_all(&mut members[id], actors[id]),
                // An evicted member's state still arrives, as if another member had forwarded it.
                Step::Pull(from, age) => members[id].pull(from, &then(age)[from]),
                Step::Settle => settle(&mut members[..count]),
                Step::Recover(age) => {
                    members[id] = then(age)[id].clone();
                    actors[id].epoch += 1;
                }
                Step::Evict => count = MEMBERS - 1,
            }
            members[id].collect(id, count);
            prop_assert!(members.iter().all(Member::matches_reference));
            past.push(members.clone());
        }

        members.truncate(count);
        settle(&mut members);
        let view = |Member { entry, .. }: &Member| -> Vec<_> {
            entry.versions().iter().map(|version| (version.clone(), entry.attributes(version))).collect()
        };
        prop_assert!(members.iter().all(|member| view(member) == view(&members[0])));

        // Each member collects in turn, and the others' tombstones do not come back to it.
        remove_all(&mut members[0], actors[0]);
        for id in 0..count {
            settle(&mut members);
            members[id].collect(id, count);
        }
        prop_assert!(members.iter().all(|member| member.entry == Entry::default()));
    }
}
