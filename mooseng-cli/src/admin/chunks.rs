//! Queries chunk health from the leader.

use mooseng_protocol::pb;
use serde::Serialize;

use super::{Masters, call_leader};

/// Sums over all chunks.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ChunkHealth {
    pub(crate) matrix: Vec<ChunkCount>,
    pub(crate) conditions: Vec<ConditionCount>,
    /// Chunks on servers that belong to no file.
    pub(crate) unknown: u64,
    /// Chunks that need repair work.
    pub(crate) todo: u64,
    /// Whether the leader has examined every chunk.
    pub(crate) complete: bool,
    /// Chunks that have changed since the leader examined them. It examines them again within seconds.
    pub(crate) marked: u64,
    /// Entries in `lost+found`.
    pub(crate) lost_and_found: u64,
}

/// The number of chunks with a given goal and number of live copies.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ChunkCount {
    pub(crate) wanted: u32,
    pub(crate) live: u32,
    pub(crate) chunks: u64,
}

/// Chunks in a condition.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ConditionCount {
    pub(crate) condition: &'static str,
    pub(crate) chunks: u64,
}

impl ChunkHealth {
    /// Returns the number of chunks in a condition.
    pub(crate) fn count(&self, condition: &str) -> u64 {
        self.conditions.iter().find(|count| count.condition == condition).map_or(0, |count| count.chunks)
    }
}

/// Returns a condition's display name, which is also its `chunk list` option.
pub(crate) fn condition_name(condition: pb::ChunkCondition) -> &'static str {
    match condition {
        pb::ChunkCondition::Missing => "missing",
        pb::ChunkCondition::Endangered => "endangered",
        pb::ChunkCondition::UnderGoal => "undergoal",
        pb::ChunkCondition::OverGoal => "overgoal",
        pb::ChunkCondition::InDoubt => "in-doubt",
        pb::ChunkCondition::Misplaced => "misplaced",
    }
}

/// Queries the leader of one cell.
pub(crate) fn chunk_health(masters: &Masters) -> anyhow::Result<ChunkHealth> {
    Ok(call_leader(masters, &pb::ChunkHealthRequest {})?.into())
}

impl From<pb::ChunkHealthReply> for ChunkHealth {
    fn from(reply: pb::ChunkHealthReply) -> Self {
        let condition = |count: &pb::ConditionCount| ConditionCount {
            condition: condition_name(count.condition()),
            chunks: count.chunks,
        };
        let count = |counted: &pb::ChunkCount| ChunkCount {
            wanted: counted.wanted,
            live: counted.live,
            chunks: counted.chunks,
        };
        Self {
            matrix: reply.matrix.iter().map(count).collect(),
            conditions: reply.conditions.iter().map(condition).collect(),
            unknown: reply.unknown,
            todo: reply.todo,
            complete: reply.complete,
            marked: reply.marked,
            lost_and_found: reply.lost_and_found,
        }
    }
}
