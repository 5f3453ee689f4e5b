//! *If a chunk can have its copies, it gets them in bounded time, although its writers never stop. Health names exactly
//! the chunks that cannot.* This derives the truth from the rows and the disks, without the leader's reports.

use std::collections::BTreeMap;

use mooseng_meta::{ChunkRow, MetaState, ServerMode, ServerRow};
use mooseng_protocol::schema::{ChunkCondition, ChunkHealthReply, RepairObstacle};
use mooseng_types::{ChunkId, ReplicaId, ServerId, Strictness, TimeNs};

use super::CopiesOnDisk;

/// The state of a cell's replicated chunks. All copies of a goal must ask for the same labels.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Truth {
    /// The number of chunks by copies wanted and live.
    matrix: BTreeMap<(u32, u32), u64>,
    /// The number of chunks that need a server and can have none, by cause.
    stuck: BTreeMap<RepairObstacle, u64>,
    /// The chunks that need a server and could have one.
    repairable: Vec<ChunkId>,
}

impl Truth {
    /// `on_disk` has the running servers, and `is_full` tells which of them can take no copy.
    pub(crate) fn of(
        state: &MetaState,
        on_disk: &CopiesOnDisk,
        is_full: impl Fn(ServerId) -> bool,
        now: TimeNs,
    ) -> Self {
        let (servers, mut truth) = (state.servers(), Self::default());
        for (chunk, row) in state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX) {
            let Some((goal, strictness)) =
                state.goals().goal_of(chunk, &row, now).filter(|_| !row.is_uncommitted())
            else {
                continue;
            };
            let (live, wanted) = (live_copies(on_disk, chunk, &row), goal.copies().len());
            *truth.matrix.entry((wanted as u32, live.len() as u32)).or_default() += 1;
            let takes_copies = |server: &&ServerRow| server.mode == ServerMode::Normal;
            let is_strict = goal.strictness().unwrap_or(strictness) == Strictness::Strict;
            let suits = |server: &&ServerRow| !is_strict || goal.wants(&server.place.labels);
            let staying = servers.iter().filter(takes_copies).filter(|server| live.contains(&server.server));
            if live.is_empty() || staying.clone().filter(suits).count() >= wanted {
                continue;
            }
            // If no server suits, a drain may take the copies anywhere.
            let is_exempt =
                live.len() >= wanted && staying.count() < wanted && !servers.iter().any(|it| suits(&it));
            let allowed = servers.iter().filter(takes_copies).filter(|it| is_exempt || suits(it));
            let free: Vec<ServerId> = allowed
                .map(|it| it.server)
                .filter(|it| on_disk.contains_key(it) && !live.contains(it))
                .collect();
            match () {
                () if free.is_empty() => *truth.stuck.entry(RepairObstacle::NoServer).or_default() += 1,
                () if free.iter().all(|server| is_full(*server)) => {
                    *truth.stuck.entry(RepairObstacle::NoSpace).or_default() += 1;
                }
                () => truth.repairable.push(chunk),
            }
        }
        truth
    }

    /// Returns how the cluster and its health differ from what they must become.
    pub(crate) fn compare(&self, health: &ChunkHealthReply) -> Vec<String> {
        let matrix = BTreeMap::from_iter(health.matrix.iter().map(|it| ((it.wanted, it.live), it.chunks)));
        let stuck = BTreeMap::from_iter(health.stuck.iter().map(|it| (it.obstacle(), it.chunks)));
        let problems = [
            (!self.repairable.is_empty())
                .then(|| format!("heals: {:?} could have further copies", self.repairable)),
            (matrix != self.matrix)
                .then(|| format!("health_is_true: the copies are {:?}, not {matrix:?}", self.matrix)),
            (stuck != self.stuck)
                .then(|| format!("health_is_true: stuck are {:?}, not {stuck:?}", self.stuck)),
        ];
        problems.into_iter().flatten().chain(self.false_alarm(health)).collect()
    }

    /// Health may lag behind a fault, but it must never call a readable chunk missing.
    pub(crate) fn false_alarm(&self, health: &ChunkHealthReply) -> Option<String> {
        let missing: u64 =
            self.matrix.iter().filter(|((_, live), _)| *live == 0).map(|(_, count)| count).sum();
        let reported = health.conditions.iter().find(|it| it.condition() == ChunkCondition::Missing)?.chunks;
        (reported > missing && !health.provisional)
            .then(|| format!("health_is_true: {reported} chunks are called missing, and {missing} are"))
    }
}

fn live_copies(on_disk: &CopiesOnDisk, chunk: ChunkId, row: &ChunkRow) -> Vec<ServerId> {
    let is_live = |server: &&ServerId| {
        let mut copies = on_disk.get(server).into_iter().flatten();
        copies.any(|(replica, version, in_doubt)| {
            *replica == ReplicaId::full_copy(chunk) && *version >= row.committed && !in_doubt
        })
    };
    row.layout.copies().unwrap_or_default().iter().filter(is_live).copied().collect()
}
