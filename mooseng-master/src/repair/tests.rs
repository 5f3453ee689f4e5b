//! Model tests: a master executes the repair plan for one chunk on several servers, and invariants are checked
//! throughout.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::{ChunkRow, Layout};
use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion, InodeId, ServerId, SessionId};
use proptest::prelude::*;

use super::moves::Moves;
use super::*;
use crate::registry::Copy;

const CHUNK: ChunkId = ChunkId::from_raw(7);

fn version(raw: u32) -> ChunkVersion {
    ChunkVersion::from_raw(raw)
}

fn server(raw: u32) -> ServerId {
    ServerId::from_raw(raw)
}

/// A copy's actual state on disk, and its reported state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OnDisk {
    copy: Copy,
    /// Whether its data is corrupt.
    rotten: bool,
}

/// The cluster, as far as one chunk is concerned.
#[derive(Clone, Debug)]
struct Cluster {
    wanted: usize,
    row: Vec<ServerId>,
    committed: u32,
    granted: u32,
    leased: bool,
    differs: bool,
    reserved: Option<ReservedVersion>,
    servers: BTreeMap<ServerId, (Availability, Option<OnDisk>)>,
    draining: BTreeSet<ServerId>,
}

impl Cluster {
    fn view(&self) -> ChunkView {
        let row = ChunkRow {
            below: None,
            holes: mooseng_types::ByteRanges::new(),
            inode: InodeId::from_raw(2),
            index: ChunkIndex::from_raw(0),
            committed: version(self.committed),
            granted: version(self.granted),
            lease: self.leased.then_some(SessionId::from_raw(1)),
            layout: Layout::Copies(self.row.clone()),
            valid_length: 0,
            differs: self.differs,
        };
        let reported = self.servers.iter().filter_map(|(id, (_, has))| Some((*id, has.as_ref()?.copy)));
        let reported: Vec<_> = reported.collect();
        let mut view =
            ChunkView::new(&row, &self.row, self.wanted, self.reserved, &reported, |id| self.servers[&id].0);
        view.find_moves(|listed, unlisted| {
            let drained = |id: &&ServerId| self.draining.contains(id);
            Moves {
                leaving: listed.iter().filter(drained).copied().collect(),
                replacements: unlisted.iter().filter(|id| !drained(id)).copied().collect(),
                ..Moves::default()
            }
        });
        view
    }

    /// Counts the servers that are up and accept copies, or have good ones.
    fn takers(&self) -> usize {
        let takes = |(id, (availability, _)): &(&ServerId, &(Availability, Option<OnDisk>))| {
            let has_one = self.row.contains(id) && self.good(**id);
            *availability == Availability::Serving && (has_one || !self.draining.contains(id))
        };
        self.servers.iter().filter(takes).count()
    }

    fn good(&self, id: ServerId) -> bool {
        let has = self.servers[&id].1;
        has.is_some_and(|has| {
            !has.rotten && !has.copy.in_doubt && has.copy.version >= version(self.committed)
        })
    }

    /// Whether the data is still recoverable, now or when servers return.
    fn has_bytes(&self) -> bool {
        self.servers.keys().any(|id| self.good(*id))
    }

    /// Counts the listed copies that are readable and verified.
    fn verified(&self) -> usize {
        let verified = |id: &&ServerId| {
            let (availability, has) = self.servers[*id];
            availability == Availability::Serving && has.is_some_and(|has| has.copy.verified)
        };
        self.row.iter().filter(verified).count()
    }

    fn perform(&mut self, job: Job) {
        match job {
            Job::Describe { .. } | Job::Adopt(_) | Job::FollowMerge(_) | Job::KeepPatch => {
                unreachable!("the model has no lost history")
            }
            Job::Add { server, version } => {
                assert!(!self.row.contains(&server) && !self.leased && self.committed == version.raw());
                self.row.push(server);
            }
            Job::BeginReconcile { granted } => {
                assert!(!self.leased && self.granted == granted.raw());
                self.granted += 1;
                let version = version(self.granted);
                self.reserved = Some(ReservedVersion { version, length_bytes: 0, code: None, chosen: None });
            }
            Job::Reconcile { server, version } => {
                let reserved = self.reserved.as_mut().expect("a version was given out");
                assert!(
                    reserved.chosen.is_none_or(|chosen| chosen == server),
                    "two copies take on {version}"
                );
                reserved.chosen = Some(server);
                let has = self.servers.get_mut(&server).unwrap().1.as_mut().expect("the chosen one is there");
                has.copy = Copy { version, in_doubt: false, verified: false, leaving: false, sketch: None };
            }
            Job::EndReconcile { version } => {
                assert_eq!(self.granted, version.raw());
                (self.committed, self.differs) = (self.granted, false);
            }
            Job::Remove { server } => {
                assert!(self.row.contains(&server));
                if self.row.len() > 1 {
                    self.row.retain(|other| *other != server);
                }
            }
            Job::Fetch { server, source, version, replace, .. } => {
                let from = self.servers[&source].1.expect("a source has a copy");
                let to = &mut self.servers.get_mut(&server).unwrap().1;
                if from.rotten {
                    // The fetch detects the corruption: it fails, and the source quarantines its copy.
                    self.servers.get_mut(&source).unwrap().1 = None;
                } else if to.is_none_or(|has| has.copy.version < version || replace) {
                    let copy =
                        Copy { version, in_doubt: false, verified: true, leaving: false, sketch: None };
                    *to = Some(OnDisk { copy, rotten: false });
                }
            }
            Job::Verify { server, .. } => {
                let has = &mut self.servers.get_mut(&server).unwrap().1;
                match has {
                    Some(copy) if copy.rotten => *has = None,
                    Some(copy) => copy.copy.verified = true,
                    None => {}
                }
            }
            Job::Quarantine { server, .. } => {
                assert!(
                    self.verified() >= self.wanted,
                    "a copy goes while {} of {} verified ones stand",
                    self.verified(),
                    self.wanted
                );
                self.servers.get_mut(&server).unwrap().1 = None;
            }
            Job::Build { .. } | Job::Reshape { .. } | Job::MoveShard { .. } => {
                panic!("the goal is not erasure-coded")
            }
        }
    }
}

/// Implements the planner's queries on the model.
struct ModelView<'a>(&'a Cluster);

impl ClusterView for ModelView<'_> {
    fn step(&mut self, _: ChunkId, _: &[ServerId]) -> Option<(Step, u64)> {
        Some((assess(&self.0.view())?.1?.1, 1))
    }

    fn target(&mut self, _: ChunkId, targets: &Targets<'_>) -> Option<ServerId> {
        let free = |(id, (availability, _)): (&ServerId, &(Availability, Option<OnDisk>))| {
            let is_free = !self.0.row.contains(id) && !self.0.draining.contains(id) && targets.is_free(*id);
            (*availability == Availability::Serving && is_free).then_some(*id)
        };
        let view = self.0.view();
        let has_one = |id: &ServerId| {
            let good = |state: &CopyState| matches!(state, CopyState::Good { .. });
            view.unlisted.iter().any(|(server, state)| server == id && good(state))
        };
        self.0.servers.iter().filter_map(free).find(|id| !has_one(id))
    }

    fn places(&mut self, _: ChunkId, _: &[u8], _: &Targets<'_>) -> Vec<(u8, ServerId)> {
        Vec::new()
    }

    fn has_in_doubt(&self, server: ServerId, _: ChunkId) -> bool {
        self.0.servers[&server].1.is_some_and(|has| has.copy.in_doubt)
    }
}

fn on_disk() -> impl Strategy<Value = Option<OnDisk>> {
    let copy = (1..5u32, any::<bool>(), prop::bool::weighted(0.2), prop::bool::weighted(0.2));
    let copy = copy.prop_map(|(raw, verified, in_doubt, rotten)| OnDisk {
        // A verified copy is intact.
        copy: Copy {
            version: version(raw),
            in_doubt,
            verified: verified && !in_doubt && !rotten,
            leaving: false,
            sketch: None,
        },
        rotten,
    });
    prop::option::weighted(0.7, copy)
}

fn availability() -> impl Strategy<Value = Availability> {
    prop_oneof![
        6 => Just(Availability::Serving),
        1 => Just(Availability::Away),
        1 => Just(Availability::Missed),
        1 => Just(Availability::Gone),
    ]
}

fn cluster() -> impl Strategy<Value = Cluster> {
    let servers = prop::collection::vec((availability(), on_disk()), 2..7);
    let numbers = (1..4usize, 1..4u32, 0..2u32, prop::bool::weighted(0.1), prop::bool::weighted(0.2));
    let draining = prop::collection::btree_set(0..7u32, 0..3);
    (servers, prop::collection::btree_set(0..7u32, 1..4), draining, numbers).prop_map(
        |(list, row, draining, (wanted, committed, more, leased, differs))| {
            let count = list.len() as u32;
            let granted = committed + more * (committed % 2);
            let list = list.into_iter().map(|(availability, has): (_, Option<OnDisk>)| {
                let given_out = |mut has: OnDisk| {
                    has.copy.version = has.copy.version.min(version(granted));
                    has
                };
                (availability, has.map(given_out))
            });
            let row: BTreeSet<u32> = row.into_iter().map(|number| 1 + number % count).collect();
            Cluster {
                wanted,
                row: row.into_iter().map(server).collect(),
                committed,
                // Most chunks are quiet.
                granted,
                leased,
                differs,
                reserved: None,
                servers: (1..).map(server).zip(list).collect(),
                draining: draining.into_iter().map(|number| server(1 + number % count)).collect(),
            }
        },
    )
}

/// Plans and executes until no work is left. Returns the number of rounds.
fn heal(cluster: &mut Cluster) -> usize {
    let (mut jobs, limits) = (Jobs::default(), Limits::default());
    for round in 0.. {
        assert!(round < 60, "no end: {cluster:?}");
        let now = Duration::from_secs(100 * round);
        let mut ledger = Ledger::default();
        let (tally, next) = assess(&cluster.view()).unzip();
        let next = next.flatten();
        ledger.note(CHUNK, tally, next.as_ref().map(|(urgency, _)| *urgency));
        jobs.follow(CHUNK, next.as_ref().map(|(_, step)| step));
        let plan = jobs.plan(now, &limits, &ledger, &mut ModelView(cluster));
        if plan.jobs.is_empty() {
            return round as usize;
        }
        plan.jobs.into_iter().for_each(|(_, job)| cluster.perform(job));
    }
    unreachable!()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn repair_terminates_and_keeps_last_good_copy(mut cluster in cluster()) {
        let had = cluster.has_bytes();
        heal(&mut cluster);
        prop_assert!(cluster.has_bytes() || !had, "{:?}", cluster);
    }

    #[test]
    fn idle_chunk_reaches_goal_or_server_count(mut cluster in cluster()) {
        cluster.granted = cluster.committed;
        cluster.leased = false;
        let committed = version(cluster.committed);
        for has in cluster.servers.values_mut().filter_map(|(_, has)| has.as_mut()) {
            has.copy.version = has.copy.version.min(committed);
        }
        // Repair waits for servers that may return, so mark them as gone.
        cluster.servers.values_mut().filter(|(availability, _)| *availability != Availability::Serving).for_each(|(availability, _)| *availability = Availability::Gone);
        let counted_good = cluster.row.iter().any(|id| cluster.good(*id) && cluster.servers[id].0 == Availability::Serving);
        heal(&mut cluster);
        if counted_good {
            let live = cluster.row.iter().filter(|id| cluster.good(**id) && cluster.servers[*id].0 == Availability::Serving).count();
            let rotten = cluster.servers.values().filter(|(_, has)| has.is_some_and(|has| has.rotten)).count();
            prop_assert!(live + rotten >= cluster.wanted.min(cluster.takers()), "{:?}", cluster);
            // No copy stays on a draining server if all can be placed elsewhere.
            let free = cluster.servers.iter().filter(|(id, (availability, has))| {
                *availability == Availability::Serving && !cluster.draining.contains(id) && has.is_none_or(|has| !has.rotten)
            });
            if free.count() >= cluster.wanted {
                prop_assert!(cluster.row.iter().all(|id| !cluster.draining.contains(id)), "{:?}", cluster);
            }
        }
    }

    #[test]
    fn leased_chunk_is_not_repaired(mut cluster in cluster()) {
        cluster.leased = true;
        prop_assert_eq!(heal(&mut cluster), 0);
    }
}

#[test]
fn unlisted_committed_copy_is_adopted() {
    let has =
        |raw| Copy { version: version(raw), in_doubt: false, verified: false, leaving: false, sketch: None };
    let on_disk = |raw| (Availability::Serving, Some(OnDisk { copy: has(raw), rotten: false }));
    // The writer could not reach the second server and went on with the first, which then lost its disk.
    let mut cluster = Cluster {
        wanted: 2,
        row: vec![server(1)],
        committed: 1,
        granted: 2,
        leased: false,
        differs: true,
        reserved: None,
        servers: BTreeMap::from([
            (server(1), (Availability::Serving, None)),
            (server(2), on_disk(1)),
            (server(3), (Availability::Serving, None)),
        ]),
        draining: BTreeSet::new(),
    };
    let lost = cluster.clone();
    heal(&mut cluster);
    let good = cluster.row.iter().filter(|id| cluster.good(**id)).count();
    assert_eq!((cluster.committed, good), (3, 2), "{cluster:?}");
    let mut away = lost;
    away.servers.insert(server(1), (Availability::Missed, None));
    assert_eq!(heal(&mut away), 0);
}

#[test]
fn first_copy_in_doubt_becomes_authoritative() {
    let doubtful = |raw| {
        let copy =
            Copy { version: version(raw), in_doubt: true, verified: false, leaving: false, sketch: None };
        (Availability::Serving, Some(OnDisk { copy, rotten: false }))
    };
    // All servers lost power during an uncommitted write.
    let cluster = Cluster {
        wanted: 2,
        row: vec![server(2), server(1)],
        committed: 1,
        granted: 2,
        leased: false,
        differs: true,
        reserved: None,
        servers: BTreeMap::from([(server(1), doubtful(2)), (server(2), doubtful(2))]),
        draining: BTreeSet::new(),
    };
    let chosen = |cluster: &Cluster| assess(&cluster.view()).unwrap().1.map(|(_, step)| step);
    assert_eq!(
        chosen(&cluster),
        Some(Step::Verify { copies: vec![(server(2), 0)] }),
        "the one that readers are given"
    );
    let mut settled = cluster.clone();
    heal(&mut settled);
    let good = settled.row.iter().filter(|id| settled.good(**id)).count();
    assert_eq!((settled.committed, settled.differs, good), (3, false, 2), "{settled:?}");
    // A server that shut down cleanly may have more data, so repair waits until it is declared gone.
    for (availability, may_return) in
        [(Availability::Away, true), (Availability::Missed, true), (Availability::Gone, false)]
    {
        let mut waiting = cluster.clone();
        waiting.servers.insert(server(1), (availability, None));
        assert_eq!(chosen(&waiting).is_none(), may_return, "{availability:?}");
    }
    let leased = Cluster { leased: true, ..cluster };
    assert_eq!(chosen(&leased), None, "its writer reports the outcome");
}

#[test]
fn reconcile_drops_absent_copies() {
    let copy = Copy { version: version(1), in_doubt: true, verified: true, leaving: false, sketch: None };
    let mut cluster = Cluster {
        wanted: 2,
        row: vec![server(1), server(2)],
        committed: 1,
        granted: 1,
        leased: false,
        differs: true,
        reserved: None,
        servers: BTreeMap::from([
            (server(1), (Availability::Serving, Some(OnDisk { copy, rotten: false }))),
            (server(2), (Availability::Gone, Some(OnDisk { copy, rotten: false }))),
        ]),
        draining: BTreeSet::new(),
    };
    heal(&mut cluster);
    assert_eq!((cluster.committed, &cluster.row[..]), (2, &[server(1)][..]), "{cluster:?}");
}

#[test]
fn reserved_version_goes_to_one_copy() {
    let on_disk = |in_doubt| {
        let copy = Copy { version: version(1), in_doubt, verified: true, leaving: false, sketch: None };
        (Availability::Serving, Some(OnDisk { copy, rotten: false }))
    };
    for in_doubt in [true, false] {
        let reported =
            ReservedVersion { version: version(2), length_bytes: 0, code: None, chosen: Some(server(1)) };
        let mut cluster = Cluster {
            wanted: 2,
            row: vec![server(1), server(2)],
            committed: 1,
            granted: 2,
            leased: false,
            differs: true,
            reserved: Some(reported),
            servers: BTreeMap::from([(server(1), on_disk(in_doubt)), (server(2), on_disk(in_doubt))]),
            draining: BTreeSet::new(),
        };
        let chosen = |cluster: &Cluster| assess(&cluster.view()).unwrap().1.map(|(_, step)| step);
        assert_eq!(chosen(&cluster), Some(Step::Reconcile { server: server(1), version: version(2) }));
        // The server has been silent since and is declared gone. It may still return with the adopted version.
        cluster.servers.insert(server(1), (Availability::Gone, None));
        assert_eq!(chosen(&cluster), Some(Step::BeginReconcile { granted: version(2) }));
    }
}

#[test]
fn conditions_match_copy_counts() {
    let good = CopyState::Good { version: version(3), verified: false };
    let doubt = CopyState::InDoubt { version: version(3), verified: false };
    let conditions = |listed: &[CopyState], unlisted: &[CopyState]| {
        let copies = |list: &[CopyState], from: u32| (from..).map(server).zip(list.iter().copied()).collect();
        let view = ChunkView {
            has_unconfirmed_holes: false,
            wanted: 2,
            committed: version(3),
            granted: version(3),
            leased: false,
            differs: false,
            reserved: None,
            accepted: None,
            listed: copies(listed, 1),
            unreported: Vec::new(),
            unlisted: copies(unlisted, 10),
            moves: Moves::default(),
            salvage: Default::default(),
        };
        assess(&view).unwrap().0.conditions().collect::<Vec<_>>()
    };
    use Condition::*;
    assert_eq!(conditions(&[good, good], &[]), []);
    assert_eq!(conditions(&[good, CopyState::Lost], &[]), [Endangered]);
    assert_eq!(conditions(&[good, CopyState::Away(Availability::Away)], &[]), [Endangered]);
    assert_eq!(conditions(&[good, doubt], &[]), [UnderGoal, InDoubt]);
    assert_eq!(conditions(&[doubt, CopyState::Lost], &[]), [Endangered, InDoubt]);
    assert_eq!(conditions(&[CopyState::Lost, CopyState::Stale { version: version(2) }], &[]), [Missing]);
    assert_eq!(conditions(&[good, good], &[good]), [OverGoal]);
    assert_eq!(conditions(&[good, good, good], &[]), [OverGoal]);
}
