//! Lists chunks with their copies and file names, as reported by the leader.

use std::collections::BTreeMap;

use mooseng_protocol::pb;
use serde::Serialize;

use super::names::{File, find_names};
use super::{Masters, call_leader, cluster_status, condition_name};
use crate::output;

/// Chunks per file name lookup.
const BATCH: usize = 10_000;

/// A chunk for display.
#[derive(Debug, Serialize)]
pub(crate) struct Chunk {
    schema: u32,
    pub(crate) chunk: u64,
    pub(crate) inode: u64,
    /// Its index in the file.
    pub(crate) index: u32,
    pub(crate) wanted: u32,
    pub(crate) live: u32,
    pub(crate) version: u32,
    /// Whether a client holds a write lease on it.
    pub(crate) leased: bool,
    pub(crate) conditions: Vec<&'static str>,
    /// The number of data shards; 0 unless the chunk is erasure-coded.
    #[serde(rename = "data_parts")]
    pub(crate) data_shards: u32,
    pub(crate) copies: Vec<Copy>,
    /// The owning file; `None` if names were not requested or not returned.
    #[serde(flatten)]
    pub(crate) file: Option<File>,
}

/// A copy or shard that a server has or should have.
#[derive(Debug, Serialize)]
pub(crate) struct Copy {
    pub(crate) server: u32,
    pub(crate) name: String,
    /// The shard index; 0 for a full copy.
    #[serde(rename = "part")]
    pub(crate) shard: u32,
    pub(crate) state: String,
    pub(crate) version: u32,
    pub(crate) verified: bool,
    /// Whether the chunk's metadata lists this copy.
    pub(crate) counted: bool,
}

impl Chunk {
    pub(crate) fn new(status: pb::ChunkStatus, servers: &BTreeMap<u32, String>) -> Self {
        let conditions = status.conditions().map(condition_name).collect();
        let copy = |copy: pb::CopyPlace| Copy {
            server: copy.server,
            name: servers.get(&copy.server).cloned().unwrap_or_else(|| format!("server {}", copy.server)),
            shard: copy.part,
            state: copy.state,
            version: copy.version,
            verified: copy.verified,
            counted: copy.counted,
        };
        Self {
            schema: 1,
            chunk: status.chunk,
            inode: status.inode,
            index: status.index,
            wanted: status.wanted,
            live: status.live,
            version: status.version,
            leased: status.leased,
            conditions,
            data_shards: status.data_parts,
            copies: status.copies.into_iter().map(copy).collect(),
            file: None,
        }
    }

    /// Whether the chunk is fully readable and meets its goal. A chunk of version 0 is uncommitted, so it has no
    /// content to lose and counts as healthy.
    pub(crate) fn is_healthy(&self) -> bool {
        let harmless = |name: &&str| ["overgoal", "misplaced"].contains(name);
        self.version == 0 || self.conditions.iter().all(harmless)
    }

    /// Formats the live and wanted copies or shards for a table.
    pub(crate) fn count(&self) -> String {
        let Self { live, wanted, data_shards, .. } = self;
        if *data_shards > 0 {
            format!("{live}/{wanted} shards, {data_shards} needed")
        } else if self.leased {
            format!("{live}/{wanted}, being written")
        } else {
            format!("{live}/{wanted}")
        }
    }

    /// Formats the copies for a table.
    pub(crate) fn format_copies(&self) -> String {
        let place = |copy: &Copy| {
            let uncounted = if copy.counted { "" } else { " (not counted)" };
            let verified = if copy.verified { " verified" } else { "" };
            let shard = if copy.shard > 0 { format!("shard {} ", copy.shard) } else { String::new() };
            format!("{}:{shard}{}{verified}{uncounted}", output::name(&copy.name), copy.state)
        };
        self.copies.iter().map(place).collect::<Vec<_>>().join(", ")
    }
}

/// Lists chunks page by page and passes them to `show` in batches, with file names if `named`.
pub(crate) fn chunks(
    masters: &Masters,
    mut request: pb::ListChunksRequest,
    named: bool,
    mut show: impl FnMut(Vec<Chunk>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let servers = cluster_status(masters)?.servers.into_iter().map(|server| (server.id, server.name));
    let servers: BTreeMap<u32, String> = servers.collect();
    let mut batch = Vec::new();
    let mut listed = 0;
    let mut progress = output::Progress::new("listing", "chunks");
    loop {
        let reply = call_leader(masters, &request)?;
        if let Some(last) = reply.chunks.last() {
            request.after = last.chunk;
            request.from_index = last.index.saturating_add(1);
        }
        listed += reply.chunks.len() as u64;
        progress.update(listed, None);
        batch.extend(reply.chunks.into_iter().map(|chunk| Chunk::new(chunk, &servers)));
        if reply.end || batch.len() >= BATCH {
            let mut ready = std::mem::take(&mut batch);
            if named {
                name(masters, &mut ready);
            }
            show(ready)?;
        }
        if reply.end {
            return Ok(());
        }
    }
}

/// Adds file names to the chunks. If the lookup fails, only inodes are shown.
fn name(masters: &Masters, chunks: &mut [Chunk]) {
    match find_names(masters, chunks.iter().map(|chunk| chunk.inode)) {
        Ok(files) => {
            for chunk in chunks.iter_mut() {
                chunk.file = files.get(&chunk.inode).cloned();
            }
        }
        Err(error) => {
            output::note(&format!("failed to look up file names; showing inode numbers instead: {error:#}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_or_misplaced_chunk_is_healthy() {
        let chunk = |version, conditions: &[pb::ChunkCondition]| {
            let conditions = conditions.iter().map(|condition| (*condition).into()).collect();
            let status = pb::ChunkStatus { version, conditions, ..Default::default() };
            Chunk::new(status, &BTreeMap::new()).is_healthy()
        };
        use pb::ChunkCondition as Is;
        assert!(chunk(1, &[]) && chunk(1, &[Is::OverGoal, Is::Misplaced]) && chunk(0, &[Is::Missing]));
        for bad in [Is::Missing, Is::Endangered, Is::UnderGoal, Is::InDoubt] {
            assert!(!chunk(1, &[Is::OverGoal, bad]));
        }
    }
}
