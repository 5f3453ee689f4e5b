//! Model tests: one chunk is encoded and decoded while servers are lost, and invariants are checked throughout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::ChunkId;
use proptest::prelude::*;

use super::*;
use crate::repair::{Job, Jobs, Ledger, Limits, Room};

const CHUNK: ChunkId = ChunkId::from_raw(7);

fn version(raw: u32) -> ChunkVersion {
    ChunkVersion::from_raw(raw)
}

fn server(raw: u32) -> ServerId {
    ServerId::from_raw(raw)
}

/// A server's replicas by index, each with its version and whether it was verified.
type Pieces = BTreeMap<u8, (ChunkVersion, bool)>;

#[derive(Clone, Debug)]
struct Cluster {
    wanted: Option<Code>,
    layout: Layout,
    committed: u32,
    granted: u32,
    settling: Option<Settling>,
    servers: BTreeMap<ServerId, Pieces>,
    /// The code of the shards of each version.
    codes: BTreeMap<ChunkVersion, Code>,
    draining: Vec<ServerId>,
    /// Shards on a draining disk.
    inside: Vec<u8>,
    /// A balancing transfer of a shard.
    transfer: Option<(ServerId, ServerId)>,
    /// Shards that match their checksums but hold the wrong data.
    wrong: BTreeSet<(ServerId, u8)>,
}

impl Cluster {
    /// Creates this many servers, with full copies on the first two.
    fn new(servers: u32, wanted: Option<Code>) -> Self {
        let whole = |raw| if raw <= 2 { Pieces::from([(0, (version(1), true))]) } else { Pieces::new() };
        Self {
            wanted,
            layout: Layout::Copies(vec![server(1), server(2)]),
            committed: 1,
            granted: 1,
            settling: None,
            servers: (1..=servers).map(|raw| (server(raw), whole(raw))).collect(),
            codes: BTreeMap::new(),
            draining: Vec::new(),
            inside: Vec::new(),
            transfer: None,
            wrong: BTreeSet::new(),
        }
    }

    /// Returns the sketches. All content is zeros, so they are zero except for the wrong shards.
    fn sketches(&self) -> BTreeMap<(ServerId, u8, ChunkVersion), Sketch> {
        let parts = self.servers.iter().flat_map(|(id, pieces)| pieces.iter().map(|piece| (*id, piece)));
        let parts = parts.filter(|(_, (index, (_, verified)))| **index > 0 && *verified);
        let sketch = |id, index: u8| match self.wrong.contains(&(id, index)) {
            true => Sketch([index, index * index, 1, 255 - index]),
            false => Sketch([0; 4]),
        };
        parts.map(|(id, (index, (version, _)))| ((id, *index, *version), sketch(id, *index))).collect()
    }

    fn state(&self, id: ServerId, index: u8) -> CopyState {
        match self.servers.get(&id).map(|pieces| pieces.get(&index)) {
            None => CopyState::Away(Standing::Gone),
            Some(None) => CopyState::Lost,
            Some(Some((has, _))) if *has < version(self.committed) => CopyState::Stale { version: *has },
            Some(Some((has, verified))) => CopyState::Good { version: *has, verified: *verified },
        }
    }

    fn view(&self) -> PartsView {
        let row: Vec<(ServerId, u8)> =
            self.layout.parts(CHUNK).map(|(server, part)| (server, part.index())).collect();
        let pieces = self.servers.iter().flat_map(|(id, pieces)| pieces.keys().map(|index| (*id, *index)));
        let beside = pieces.filter(|piece| !row.contains(piece));
        PartsView {
            is_patched_now: false,
            salvage: Salvage::default(),
            wanted: self.wanted,
            copies_wanted: 2,
            code: self.layout.code(),
            committed: version(self.committed),
            granted: version(self.granted),
            leased: false,
            differs: false,
            settling: self.settling,
            counted: row.iter().map(|(id, index)| (*id, self.state(*id, *index))).collect(),
            beside: beside.map(|(id, index)| (id, index, self.state(id, index))).collect(),
            leaving: self.draining.clone(),
            inside: self.inside.clone(),
            transfer: self.transfer.filter(|(from, _)| row.iter().any(|(server, _)| server == from)),
            sketches: self.sketches(),
            places: self.servers.keys().filter(|id| !self.draining.contains(id)).count(),
        }
    }

    /// Has the copies adopt a version that was reserved for shards no longer wanted, as `assess` would.
    fn settle_copies(&mut self) {
        let is_left = self.granted > self.committed && self.view().making().is_none();
        let Ok(copies) = self.layout.copies() else { return };
        if is_left {
            for id in copies {
                let taken = self.servers.get_mut(id).and_then(|pieces| pieces.get_mut(&0));
                taken.into_iter().for_each(|(has, _)| *has = version(self.granted));
            }
            self.committed = self.granted;
        }
    }

    fn next(&self) -> Option<(Urgency, Step)> {
        let view = self.view();
        match view.code {
            Some(code) => assess_parts(&view, code).1,
            None => towards_parts(&view, None),
        }
    }

    /// Whether the listed replicas suffice to read the chunk.
    fn is_readable(&self) -> bool {
        let good = self.view().good().count();
        good >= self.layout.code().map_or(1, |code| code.data().into())
    }

    fn perform(&mut self, job: Job) {
        match job {
            Job::BeginSettle { granted } => {
                assert_eq!(self.granted, granted.raw());
                self.granted += 1;
                let version = version(self.granted);
                self.settling = Some(Settling { version, length_bytes: 1, code: self.wanted, chosen: None });
            }
            Job::Make { server, index, making, others } => {
                for (index, server) in others {
                    self.perform(Job::Make { server, index, making: making.clone(), others: Vec::new() });
                }
                let has = |id: &ServerId, index: u8| {
                    self.servers
                        .get(id)
                        .and_then(|pieces| pieces.get(&index))
                        .is_some_and(|(has, _)| *has == making.made_of)
                };
                match &making.origin {
                    Origin::Copies(copies) => {
                        assert!(!copies.is_empty() && copies.iter().all(|id| has(id, 0)))
                    }
                    Origin::Parts(parts) => {
                        assert!(parts.len() >= making.code.data().into());
                        assert!(parts.iter().all(|(id, index)| has(id, *index)));
                    }
                }
                if index > 0 {
                    let code = *self.codes.entry(making.version).or_insert(making.code);
                    assert_eq!(code, making.code, "parts of two codes do not go together");
                }
                let has = self.servers.get_mut(&server).unwrap().insert(index, (making.version, true));
                self.wrong.remove(&(server, index));
                if making.replaces {
                    assert_eq!(has, Some((making.version, true)), "it is to replace what is there");
                    self.inside.retain(|other| *other != index);
                }
            }
            Job::Reshape { version, layout } => {
                for (id, part) in layout.parts(CHUNK) {
                    assert_eq!(self.servers[&id][&part.index()], (version, true), "what was never made");
                }
                assert_eq!(version.raw(), self.granted);
                (self.layout, self.committed) = (layout, self.granted);
            }
            Job::MovePart { index, server, version } => {
                assert_eq!(self.servers[&server][&index], (version, true));
                let Layout::Striped(stripe) = self.layout.clone() else { panic!("no parts") };
                self.layout = Layout::Striped(stripe.with(index, server).unwrap());
            }
            Job::Verify { server, index } => {
                self.servers.get_mut(&server).unwrap().get_mut(&index).unwrap().1 = true;
            }
            Job::Condemn { server, index, .. } => {
                let view = self.view();
                assert!(view.counted.iter().all(|(_, state)| state.is_verified()), "{view:?}");
                self.servers.get_mut(&server).unwrap().remove(&index);
                self.wrong.remove(&(server, index));
            }
            job => panic!("{job:?}"),
        }
        assert!(self.is_readable());
    }
}

impl Room for &Cluster {
    fn step(&mut self, _: ChunkId) -> Option<(Step, u64)> {
        Some((self.next()?.1, 1))
    }

    fn target(&mut self, _: ChunkId, _: &dyn Fn(ServerId) -> bool) -> Option<ServerId> {
        None
    }

    fn places(&mut self, _: ChunkId, indexes: &[u8], _: &dyn Fn(ServerId) -> bool) -> Vec<(u8, ServerId)> {
        let is_part = indexes[0] > 0;
        let is_remade = self.layout.code().is_some() && is_part;
        let made = version(if is_remade { self.committed } else { self.granted });
        let has_one = |id: &ServerId, pieces: &Pieces| match is_part && !is_remade {
            true => self.view().spread(made).values().any(|(other, _)| other == id),
            false => pieces.iter().any(|(index, (has, _))| *has == made && (*index > 0) == is_part),
        };
        let free =
            self.servers.iter().filter(|(id, pieces)| !has_one(id, pieces) && !self.draining.contains(id));
        indexes.iter().copied().zip(free.map(|(id, _)| *id)).collect()
    }

    fn has_in_doubt(&self, _: ServerId, _: ChunkId) -> bool {
        false
    }
}

/// Executes the plan for at most this many rounds. Returns whether no work is left.
fn heal(cluster: &mut Cluster, rounds: u64) -> bool {
    let (mut jobs, limits) = (Jobs::default(), Limits::default());
    for round in 0..rounds {
        let mut ledger = Ledger::default();
        cluster.settle_copies();
        let next = cluster.next();
        let tally = Tally::with(1, 1, std::iter::empty());
        ledger.note(CHUNK, Some(tally), next.as_ref().map(|(urgency, _)| *urgency));
        jobs.follow(CHUNK, next.as_ref().map(|(_, step)| step));
        let plan = jobs.plan(Duration::from_secs(100 * round), &limits, &ledger, &mut &*cluster);
        if plan.jobs.is_empty() {
            return true;
        }
        plan.jobs.into_iter().for_each(|(_, job)| cluster.perform(job));
    }
    false
}

/// Returns the number of unlisted replicas.
fn leftovers(cluster: &Cluster) -> usize {
    cluster.view().beside.len()
}

#[test]
fn a_chunk_is_cut_into_parts_and_made_whole_again_for_who_wants_to_write_it() {
    let code = Code::new(4, 2);
    let mut cluster = Cluster::new(6, code);
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster), cluster.committed), (code, 0, 2));
    cluster.wanted = None;
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.copies().unwrap().len(), leftovers(&cluster), cluster.committed), (2, 0, 3));
    cluster.wanted = Code::new(2, 1);
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (Code::new(2, 1), 0));
    cluster.wanted = code;
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (code, 0), "by way of whole copies");
}

#[test]
fn one_server_makes_all_lost_parts_and_if_it_fails_each_makes_its_own() {
    let mut cluster = Cluster::new(8, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    for (server, _) in cluster.layout.parts(CHUNK).take(2) {
        cluster.servers.remove(&server);
    }
    let (mut jobs, mut ledger) = (Jobs::default(), Ledger::default());
    ledger.note(CHUNK, None, Some(Urgency::LastCopy));
    let parts_by_job = |jobs: &mut Jobs, seconds| -> Vec<usize> {
        let plan = jobs.plan(Duration::from_secs(seconds), &Limits::default(), &ledger, &mut &cluster);
        let parts = |(_, job)| if let Job::Make { others, .. } = job { 1 + others.len() } else { 0 };
        plan.jobs.into_iter().map(parts).collect()
    };
    assert_eq!(parts_by_job(&mut jobs, 0), [2]);
    jobs.failed(CHUNK, Duration::ZERO);
    assert_eq!(parts_by_job(&mut jobs, 10), [1, 1]);
    jobs.follow(CHUNK, None);
    assert_eq!(parts_by_job(&mut jobs, 20), [2], "once it was well, that is forgotten");
}

#[test]
fn a_part_that_will_soon_be_lost_is_made_with_one_that_is_and_never_alone() {
    let code = Code::new(4, 2).unwrap();
    let mut cluster = Cluster::new(8, Some(code));
    assert!(heal(&mut cluster, 30));
    let made = |second| {
        let mut view = cluster.view();
        (view.counted[0].1, view.counted[1].1) = (CopyState::Away(Standing::Away), CopyState::Away(second));
        if let Some((_, Step::Make(making))) = assess_parts(&view, code).1 { making.indexes } else { vec![] }
    };
    assert_eq!((made(Standing::Away), made(Standing::Missed)), (vec![], vec![2, 1]));
}

#[test]
fn a_leftover_gives_its_server_a_second_part_only_if_there_are_too_few_without_it() {
    let code = Code::new(2, 1).unwrap();
    let mut cluster = Cluster::new(4, Some(code));
    assert!(heal(&mut cluster, 30));
    let mut view = cluster.view();
    let (server, good) = view.counted[2];
    (view.counted[0].1, view.beside) = (CopyState::Lost, vec![(server, 1, good)]);
    assert!(matches!(assess_parts(&view, code).1, Some((_, Step::Make(_)))));
    view.counted[1].1 = CopyState::Lost;
    assert!(matches!(assess_parts(&view, code).1, Some((_, Step::MovePart { index: 1, .. }))));
}

#[test]
fn a_part_goes_to_the_emptier_server_that_was_chosen_for_it_and_leaves_nothing_behind() {
    let mut cluster = Cluster::new(8, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    let servers = |cluster: &Cluster| -> Vec<ServerId> {
        cluster.layout.parts(CHUNK).map(|(server, _)| server).collect()
    };
    let before = servers(&cluster);
    let free = cluster.servers.keys().copied().filter(|server| !before.contains(server));
    let to = free.max().unwrap();
    cluster.transfer = Some((before[3], to));
    assert!(heal(&mut cluster, 30));
    let mut after = before.clone();
    after[3] = to;
    assert_eq!((servers(&cluster), leftovers(&cluster), cluster.committed), (after, 0, 2));
    assert!(cluster.servers[&before[3]].is_empty());
}

#[test]
fn parts_that_were_begun_by_another_code_are_never_taken_for_those_of_the_one_that_is_wanted_now() {
    let mut cluster = Cluster::new(6, Code::new(3, 1));
    assert!(!heal(&mut cluster, 2), "parts were made, and the row does not count them yet");
    assert!(cluster.layout.code().is_none() && !cluster.codes.is_empty());
    cluster.wanted = Code::new(2, 1);
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (Code::new(2, 1), 0));
}

#[test]
fn a_part_that_does_not_fit_the_others_is_made_again_and_until_then_no_other_step_is_taken() {
    let code = Code::new(4, 2);
    let mut cluster = Cluster::new(6, code);
    assert!(heal(&mut cluster, 30));
    for index in 1..=6 {
        let (odd, _) = cluster.layout.parts(CHUNK).find(|(_, part)| part.index() == index).unwrap();
        cluster.wrong.insert((odd, index));
        // A client waits for full copies, which would be decoded from the wrong shard.
        cluster.wanted = None;
        let condemned = Step::Condemn { copies: vec![(odd, index, version(cluster.committed))] };
        assert_eq!(cluster.next(), Some((Urgency::Doubt, condemned)));
        cluster.wanted = code;
        assert!(heal(&mut cluster, 30));
        assert_eq!((cluster.layout.code(), leftovers(&cluster), cluster.wrong.len()), (code, 0, 0));
        assert!(cluster.view().good().any(|piece| piece == (odd, index)), "the sixth server has it again");
    }
}

#[test]
fn parts_that_do_not_go_together_never_take_the_place_of_whole_copies() {
    for wrong in [1, 2] {
        let mut cluster = Cluster::new(6, Code::new(4, 2));
        let is_made = |cluster: &Cluster| cluster.sketches().len() == 6;
        while !is_made(&cluster) {
            assert!(!heal(&mut cluster, 1));
        }
        let made: Vec<_> = cluster.sketches().into_keys().map(|(id, index, _)| (id, index)).collect();
        cluster.wrong = made.iter().copied().take(wrong).collect();
        let given_up = Step::BeginSettle { granted: version(cluster.granted) };
        assert_eq!(cluster.next().unwrap().1, given_up, "all are made anew, under another version");
        assert!(heal(&mut cluster, 30));
        assert_eq!((cluster.layout.code(), cluster.wrong.len()), (Code::new(4, 2), 0));
    }
}

#[test]
fn servers_that_were_given_several_parts_to_make_do_not_keep_a_chunk_from_being_cut() {
    let mut cluster = Cluster::new(6, Code::new(4, 2));
    while cluster.sketches().len() < 6 {
        assert!(!heal(&mut cluster, 1));
    }
    // Server 3 has all shards, two other servers have duplicates, and the rest have none.
    let made = version(cluster.granted);
    for (id, pieces) in &mut cluster.servers {
        let parts = match id.raw() {
            3 => 1..7,
            1 | 2 => 1..2,
            _ => 1..1,
        };
        pieces.retain(|index, _| *index == 0);
        pieces.extend(parts.map(|index| (index, (made, true))));
    }
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (Code::new(4, 2), 0));
}

#[test]
fn every_part_is_in_one_group_also_where_its_class_asks_for_fewer_by_now() {
    for goal in ["@2+1", "@2+1,ssd,hdd"] {
        let goal: Goal = goal.parse().unwrap();
        let groups = asked_alike(&goal, vec![5, 1, 3, 6]);
        let mut parts: Vec<u8> = groups.into_iter().flat_map(|(_, parts)| parts).collect();
        parts.sort_unstable();
        assert_eq!(parts, [1, 3, 5, 6]);
    }
}

#[test]
fn where_one_parity_part_cannot_tell_which_is_wrong_people_are_told_and_nothing_is_taken_away() {
    let mut cluster = Cluster::new(4, Code::new(2, 1));
    assert!(heal(&mut cluster, 30));
    let (odd, part) = cluster.layout.parts(CHUNK).next().unwrap();
    cluster.wrong.insert((odd, part.index()));
    let (tally, next) = assess_parts(&cluster.view(), Code::new(2, 1).unwrap());
    assert!(next.is_none() && tally.conditions().eq([Condition::InDoubt]), "{next:?}");
}

#[test]
fn where_there_are_too_few_servers_for_the_parts_a_chunk_stays_whole() {
    let mut cluster = Cluster::new(5, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), cluster.granted), (None, 1));
}

#[test]
fn a_chunk_is_made_whole_though_no_server_is_left_for_a_part_that_is_lost() {
    let mut cluster = Cluster::new(6, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    cluster.servers.remove(&server(3));
    assert!(!cluster.layout.parts(CHUNK).all(|(id, _)| cluster.servers.contains_key(&id)));
    cluster.wanted = None;
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.copies().map(<[_]>::len), leftovers(&cluster)), (Ok(2), 0));
}

#[test]
fn parts_leave_a_server_that_is_drained() {
    let mut cluster = Cluster::new(7, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    let Layout::Striped(stripe) = cluster.layout.clone() else { panic!() };
    cluster.draining = vec![stripe.servers()[3]];
    assert!(heal(&mut cluster, 30));
    assert!(cluster.layout.parts(CHUNK).all(|(id, _)| !cluster.draining.contains(&id)));
    assert_eq!(leftovers(&cluster), 0);
    let (before, made) = (cluster.layout.clone(), vec![1, 6]);
    cluster.inside.clone_from(&made);
    assert!(heal(&mut cluster, 30));
    assert_eq!(
        (cluster.layout.clone(), cluster.inside.len()),
        (before, 0),
        "to another disk of the same server"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// The chunk has time to heal after each loss, so any number of servers may be lost in sequence.
    #[test]
    fn whatever_is_wanted_comes_about_though_servers_are_lost_meanwhile(
        steps in prop::collection::vec((0..3usize, 1..20u32, 0..30u64, any::<bool>()), 1..8),
    ) {
        let codes = [None, Code::new(4, 2), Code::new(2, 1)];
        let mut cluster = Cluster::new(20, None);
        for (wanted, lost, rounds, leader_changes) in steps {
            cluster.wanted = codes[wanted];
            heal(&mut cluster, rounds);
            let (before, id) = (cluster.clone(), server(lost));
            cluster.servers.remove(&id);
            if cluster.layout.code().is_none() && (cluster.view().good().count() < 2 || cluster.granted > cluster.committed) {
                // The repair of full copies is outside this test.
                cluster = before;
            }
            if leader_changes && cluster.layout.code().is_some() {
                cluster.settling = None;
            }
            prop_assert!(heal(&mut cluster, 60), "no end: {cluster:?}");
            prop_assert!(cluster.is_readable());
            prop_assert_eq!(cluster.layout.code(), codes[wanted]);
            prop_assert_eq!((leftovers(&cluster), cluster.view().good().count()), (0, cluster.view().counted.len()));
        }
    }
}
