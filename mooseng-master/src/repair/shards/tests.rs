//! Model tests: one chunk is encoded and decoded while servers are lost, and invariants are checked throughout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::ChunkId;
use proptest::prelude::*;

use super::*;
use crate::repair::{ClusterView, Job, Jobs, Ledger, Limits, Targets};

const CHUNK: ChunkId = ChunkId::from_raw(7);

fn version(raw: u32) -> ChunkVersion {
    ChunkVersion::from_raw(raw)
}

fn server(raw: u32) -> ServerId {
    ServerId::from_raw(raw)
}

/// A server's replicas by index, each with its version and whether it was verified.
type Replicas = BTreeMap<u8, (ChunkVersion, bool)>;

#[derive(Clone, Debug)]
struct Cluster {
    wanted: Option<Code>,
    layout: Layout,
    committed: u32,
    granted: u32,
    reserved: Option<ReservedVersion>,
    servers: BTreeMap<ServerId, Replicas>,
    /// The code of the shards of each version.
    codes: BTreeMap<ChunkVersion, Code>,
    draining: Vec<ServerId>,
    /// Shards on a draining disk.
    changing_disk: Vec<u8>,
    /// A balancing transfer of a shard.
    transfer: Option<(ServerId, ServerId)>,
    /// Shards that match their checksums but hold the wrong data.
    wrong: BTreeSet<(ServerId, u8)>,
}

impl Cluster {
    /// Creates this many servers, with full copies on the first two.
    fn new(servers: u32, wanted: Option<Code>) -> Self {
        let whole = |raw| if raw <= 2 { Replicas::from([(0, (version(1), true))]) } else { Replicas::new() };
        Self {
            wanted,
            layout: Layout::Copies(vec![server(1), server(2)]),
            committed: 1,
            granted: 1,
            reserved: None,
            servers: (1..=servers).map(|raw| (server(raw), whole(raw))).collect(),
            codes: BTreeMap::new(),
            draining: Vec::new(),
            changing_disk: Vec::new(),
            transfer: None,
            wrong: BTreeSet::new(),
        }
    }

    /// Returns the sketches. All content is zeros, so they are zero except for the wrong shards.
    fn sketches(&self) -> BTreeMap<(ServerId, u8, ChunkVersion), Sketch> {
        let parts = self.servers.iter().flat_map(|(id, replicas)| replicas.iter().map(|piece| (*id, piece)));
        let parts = parts.filter(|(_, (index, (_, verified)))| **index > 0 && *verified);
        let sketch = |id, index: u8| match self.wrong.contains(&(id, index)) {
            true => Sketch([index, index * index, 1, 255 - index]),
            false => Sketch([0; 4]),
        };
        parts.map(|(id, (index, (version, _)))| ((id, *index, *version), sketch(id, *index))).collect()
    }

    fn state(&self, id: ServerId, index: u8) -> CopyState {
        match self.servers.get(&id).map(|replicas| replicas.get(&index)) {
            None => CopyState::Away(Availability::Gone),
            Some(None) => CopyState::Lost,
            Some(Some((has, _))) if *has < version(self.committed) => CopyState::Stale { version: *has },
            Some(Some((has, verified))) => CopyState::Good { version: *has, verified: *verified },
        }
    }

    fn view(&self) -> ShardView {
        let row: Vec<(ServerId, u8)> =
            self.layout.replicas(CHUNK).map(|(server, part)| (server, part.index())).collect();
        let replicas =
            self.servers.iter().flat_map(|(id, replicas)| replicas.keys().map(|index| (*id, *index)));
        let unlisted = replicas.filter(|piece| !row.contains(piece));
        ShardView {
            is_patched_now: false,
            clearing: None,
            obstacle: None,
            salvage: Salvage::default(),
            wanted: self.wanted,
            copies_wanted: 2,
            code: self.layout.code(),
            committed: version(self.committed),
            granted: version(self.granted),
            leased: false,
            differs: false,
            reserved: self.reserved,
            listed: row.iter().map(|(id, index)| (*id, self.state(*id, *index))).collect(),
            unlisted: unlisted.map(|(id, index)| (id, index, self.state(id, index))).collect(),
            leaving: self.draining.clone(),
            changing_disk: self.changing_disk.clone(),
            transfer: self.transfer.filter(|(from, _)| row.iter().any(|(server, _)| server == from)),
            sketches: self.sketches(),
            places: self.servers.keys().filter(|id| !self.draining.contains(id)).count(),
        }
    }

    /// Has the copies adopt a version that was reserved for shards no longer wanted, as `assess` would.
    fn reconcile_copies(&mut self) {
        let is_granted = self.granted > self.committed && self.view().build().is_none();
        let Ok(copies) = self.layout.copies() else { return };
        if is_granted {
            for id in copies {
                let taken = self.servers.get_mut(id).and_then(|replicas| replicas.get_mut(&0));
                taken.into_iter().for_each(|(has, _)| *has = version(self.granted));
            }
            self.committed = self.granted;
        }
    }

    fn next(&self) -> Option<(Urgency, Step)> {
        let view = self.view();
        match view.code {
            Some(code) => assess_shards(&view, code).1,
            None => next_encoding_step(&view, None),
        }
    }

    /// Whether the listed replicas suffice to read the chunk.
    fn is_readable(&self) -> bool {
        let good = self.view().good().count();
        good >= self.layout.code().map_or(1, |code| code.data().into())
    }

    fn perform(&mut self, job: Job) {
        match job {
            Job::BeginReconcile { granted } => {
                assert_eq!(self.granted, granted.raw());
                self.granted += 1;
                let version = version(self.granted);
                self.reserved =
                    Some(ReservedVersion { version, length_bytes: 1, code: self.wanted, chosen: None });
            }
            Job::Build { server, index, build, others } => {
                for (index, server) in others {
                    self.perform(Job::Build { server, index, build: build.clone(), others: Vec::new() });
                }
                let has = |id: &ServerId, index: u8| {
                    self.servers
                        .get(id)
                        .and_then(|replicas| replicas.get(&index))
                        .is_some_and(|(has, _)| *has == build.made_of)
                };
                match &build.origin {
                    Origin::Copies(copies) => {
                        assert!(!copies.is_empty() && copies.iter().all(|id| has(id, 0)))
                    }
                    Origin::Shards(parts) => {
                        assert!(parts.len() >= build.code.data().into());
                        assert!(parts.iter().all(|(id, index)| has(id, *index)));
                    }
                }
                if index > 0 {
                    let code = *self.codes.entry(build.version).or_insert(build.code);
                    assert_eq!(code, build.code, "shards of two codes are incompatible");
                }
                let has = self.servers.get_mut(&server).unwrap().insert(index, (build.version, true));
                self.wrong.remove(&(server, index));
                if build.replaces {
                    assert_eq!(has, Some((build.version, true)), "it is to replace what is there");
                    self.changing_disk.retain(|other| *other != index);
                }
            }
            Job::Reshape { version, layout } => {
                for (id, part) in layout.replicas(CHUNK) {
                    assert_eq!(self.servers[&id][&part.index()], (version, true), "what was never made");
                }
                assert_eq!(version.raw(), self.granted);
                (self.layout, self.committed) = (layout, self.granted);
            }
            Job::MoveShard { index, server, version } => {
                assert_eq!(self.servers[&server][&index], (version, true));
                let Layout::Striped(stripe) = self.layout.clone() else { panic!("no shards") };
                self.layout = Layout::Striped(stripe.with(index, server).unwrap());
            }
            Job::Verify { server, index } => {
                self.servers.get_mut(&server).unwrap().get_mut(&index).unwrap().1 = true;
            }
            Job::Quarantine { server, index, .. } => {
                let view = self.view();
                assert!(view.listed.iter().all(|(_, state)| state.is_verified()), "{view:?}");
                self.servers.get_mut(&server).unwrap().remove(&index);
                self.wrong.remove(&(server, index));
            }
            job => panic!("{job:?}"),
        }
        assert!(self.is_readable());
    }
}

impl ClusterView for &Cluster {
    fn step(&mut self, _: ChunkId, _: &[ServerId]) -> Option<(Step, u64)> {
        Some((self.next()?.1, 1))
    }

    fn target(&mut self, _: ChunkId, _: &Targets<'_>) -> Option<ServerId> {
        None
    }

    fn places(&mut self, _: ChunkId, indexes: &[u8], _: &Targets<'_>) -> Vec<(u8, ServerId)> {
        let is_part = indexes[0] > 0;
        let is_remade = self.layout.code().is_some() && is_part;
        let made = version(if is_remade { self.committed } else { self.granted });
        let has_one = |id: &ServerId, replicas: &Replicas| match is_part && !is_remade {
            true => self.view().spread(made).values().any(|(other, _)| other == id),
            false => replicas.iter().any(|(index, (has, _))| *has == made && (*index > 0) == is_part),
        };
        let free = self
            .servers
            .iter()
            .filter(|(id, replicas)| !has_one(id, replicas) && !self.draining.contains(id));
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
        cluster.reconcile_copies();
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
    cluster.view().unlisted.len()
}

#[test]
fn chunk_is_encoded_and_decoded_for_writer() {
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
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (code, 0), "through full copies");
}

#[test]
fn shard_rebuild_falls_back_to_one_job_per_server() {
    let mut cluster = Cluster::new(8, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    for (server, _) in cluster.layout.replicas(CHUNK).take(2) {
        cluster.servers.remove(&server);
    }
    let (mut jobs, mut ledger) = (Jobs::default(), Ledger::default());
    ledger.note(CHUNK, None, Some(Urgency::LastCopy));
    let shards_by_job = |jobs: &mut Jobs, seconds| -> Vec<usize> {
        let plan = jobs.plan(Duration::from_secs(seconds), &Limits::default(), &ledger, &mut &cluster);
        let parts = |(_, job)| if let Job::Build { others, .. } = job { 1 + others.len() } else { 0 };
        plan.jobs.into_iter().map(parts).collect()
    };
    assert_eq!(shards_by_job(&mut jobs, 0), [2]);
    jobs.failed(CHUNK, None, Duration::ZERO);
    assert_eq!(shards_by_job(&mut jobs, 10), [1, 1]);
    jobs.follow(CHUNK, None);
    assert_eq!(shards_by_job(&mut jobs, 20), [2], "the fallback ends once the chunk is healthy");
}

#[test]
fn nearly_lost_shard_joins_rebuild() {
    let code = Code::new(4, 2).unwrap();
    let mut cluster = Cluster::new(8, Some(code));
    assert!(heal(&mut cluster, 30));
    let made = |second| {
        let mut view = cluster.view();
        (view.listed[0].1, view.listed[1].1) = (CopyState::Away(Availability::Away), CopyState::Away(second));
        if let Some((_, Step::Build(build))) = assess_shards(&view, code).1 { build.indexes } else { vec![] }
    };
    assert_eq!((made(Availability::Away), made(Availability::Missed)), (vec![], vec![2, 1]));
}

#[test]
fn leftover_shard_is_colocated_only_if_needed() {
    let code = Code::new(2, 1).unwrap();
    let mut cluster = Cluster::new(4, Some(code));
    assert!(heal(&mut cluster, 30));
    let mut view = cluster.view();
    let (server, good) = view.listed[2];
    (view.listed[0].1, view.unlisted) = (CopyState::Lost, vec![(server, 1, good)]);
    assert!(matches!(assess_shards(&view, code).1, Some((_, Step::Build(_)))));
    view.listed[1].1 = CopyState::Lost;
    assert!(matches!(assess_shards(&view, code).1, Some((_, Step::MoveShard { index: 1, .. }))));
}

#[test]
fn shard_moves_to_balancing_target() {
    let mut cluster = Cluster::new(8, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    let servers = |cluster: &Cluster| -> Vec<ServerId> {
        cluster.layout.replicas(CHUNK).map(|(server, _)| server).collect()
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
fn shards_of_another_code_are_not_reused() {
    let mut cluster = Cluster::new(6, Code::new(3, 1));
    assert!(!heal(&mut cluster, 2), "shards exist that the row does not list yet");
    assert!(cluster.layout.code().is_none() && !cluster.codes.is_empty());
    cluster.wanted = Code::new(2, 1);
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (Code::new(2, 1), 0));
}

#[test]
fn inconsistent_shard_is_rebuilt_first() {
    let code = Code::new(4, 2);
    let mut cluster = Cluster::new(6, code);
    assert!(heal(&mut cluster, 30));
    for index in 1..=6 {
        let (odd, _) = cluster.layout.replicas(CHUNK).find(|(_, part)| part.index() == index).unwrap();
        cluster.wrong.insert((odd, index));
        // A client waits for full copies, which would be decoded from the wrong shard.
        cluster.wanted = None;
        let condemned = Step::Quarantine { copies: vec![(odd, index, version(cluster.committed))] };
        assert_eq!(cluster.next(), Some((Urgency::Doubt, condemned)));
        cluster.wanted = code;
        assert!(heal(&mut cluster, 30));
        assert_eq!((cluster.layout.code(), leftovers(&cluster), cluster.wrong.len()), (code, 0, 0));
        assert!(cluster.view().good().any(|piece| piece == (odd, index)), "the sixth server has it again");
    }
}

#[test]
fn inconsistent_shards_never_replace_copies() {
    for wrong in [1, 2] {
        let mut cluster = Cluster::new(6, Code::new(4, 2));
        let is_made = |cluster: &Cluster| cluster.sketches().len() == 6;
        while !is_made(&cluster) {
            assert!(!heal(&mut cluster, 1));
        }
        let made: Vec<_> = cluster.sketches().into_keys().map(|(id, index, _)| (id, index)).collect();
        cluster.wrong = made.iter().copied().take(wrong).collect();
        let given_up = Step::BeginReconcile { granted: version(cluster.granted) };
        assert_eq!(cluster.next().unwrap().1, given_up, "all are rebuilt under another version");
        assert!(heal(&mut cluster, 30));
        assert_eq!((cluster.layout.code(), cluster.wrong.len()), (Code::new(4, 2), 0));
    }
}

#[test]
fn duplicate_assignments_do_not_block_encoding() {
    let mut cluster = Cluster::new(6, Code::new(4, 2));
    while cluster.sketches().len() < 6 {
        assert!(!heal(&mut cluster, 1));
    }
    // Server 3 has all shards, two other servers have duplicates, and the rest have none.
    let made = version(cluster.granted);
    for (id, replicas) in &mut cluster.servers {
        let parts = match id.raw() {
            3 => 1..7,
            1 | 2 => 1..2,
            _ => 1..1,
        };
        replicas.retain(|index, _| *index == 0);
        replicas.extend(parts.map(|index| (index, (made, true))));
    }
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), leftovers(&cluster)), (Code::new(4, 2), 0));
}

#[test]
fn ambiguous_mismatch_is_reported_without_removal() {
    let mut cluster = Cluster::new(4, Code::new(2, 1));
    assert!(heal(&mut cluster, 30));
    let (odd, part) = cluster.layout.replicas(CHUNK).next().unwrap();
    cluster.wrong.insert((odd, part.index()));
    let (tally, next) = assess_shards(&cluster.view(), Code::new(2, 1).unwrap());
    assert!(next.is_none() && tally.conditions().eq([Condition::InDoubt]), "{next:?}");
}

#[test]
fn too_few_servers_prevent_encoding() {
    let mut cluster = Cluster::new(5, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.code(), cluster.granted), (None, 1));
}

#[test]
fn decode_proceeds_despite_unplaceable_shard() {
    let mut cluster = Cluster::new(6, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    cluster.servers.remove(&server(3));
    assert!(!cluster.layout.replicas(CHUNK).all(|(id, _)| cluster.servers.contains_key(&id)));
    cluster.wanted = None;
    assert!(heal(&mut cluster, 30));
    assert_eq!((cluster.layout.copies().map(<[_]>::len), leftovers(&cluster)), (Ok(2), 0));
}

#[test]
fn shards_leave_drained_server() {
    let mut cluster = Cluster::new(7, Code::new(4, 2));
    assert!(heal(&mut cluster, 30));
    let Layout::Striped(stripe) = cluster.layout.clone() else { panic!() };
    cluster.draining = vec![stripe.servers()[3]];
    assert!(heal(&mut cluster, 30));
    assert!(cluster.layout.replicas(CHUNK).all(|(id, _)| !cluster.draining.contains(&id)));
    assert_eq!(leftovers(&cluster), 0);
    let (before, made) = (cluster.layout.clone(), vec![1, 6]);
    cluster.changing_disk.clone_from(&made);
    assert!(heal(&mut cluster, 30));
    assert_eq!(
        (cluster.layout.clone(), cluster.changing_disk.len()),
        (before, 0),
        "to another disk of the same server"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// The chunk has time to heal after each loss, so any number of servers may be lost in sequence.
    #[test]
    fn layout_converges_despite_server_loss(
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
                cluster.reserved = None;
            }
            prop_assert!(heal(&mut cluster, 60), "no end: {cluster:?}");
            prop_assert!(cluster.is_readable());
            prop_assert_eq!(cluster.layout.code(), codes[wanted]);
            prop_assert_eq!((leftovers(&cluster), cluster.view().good().count()), (0, cluster.view().listed.len()));
        }
    }
}
