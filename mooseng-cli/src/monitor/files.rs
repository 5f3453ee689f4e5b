//! Names some of the files whose chunks are missing or endangered.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::pb;
use serde::Serialize;

use crate::admin::{self, File, Masters};

/// The conditions that are listed, the worst first.
pub(super) const CONDITIONS: [pb::ChunkCondition; 2] =
    [pb::ChunkCondition::Missing, pb::ChunkCondition::Endangered];
/// The most files that are listed.
const FILES_MAX: usize = 10;
/// The chunks that are fetched for each condition; a large file has many.
const CHUNKS_MAX: u32 = 200;
/// How long the leader may scan for the names.
const SCAN_TIMEOUT: Duration = Duration::from_secs(120);

/// A file and the condition of its worst chunk.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct FileAtRisk {
    file: String,
    condition: &'static str,
}

/// Queries the leader, which scans all directory entries for the names.
pub(super) fn at_risk(masters: &Masters) -> anyhow::Result<Vec<FileAtRisk>> {
    let mut worst = BTreeMap::new();
    for (rank, condition) in CONDITIONS.into_iter().enumerate() {
        let request =
            pb::ListChunksRequest { condition: condition.into(), limit: CHUNKS_MAX, ..Default::default() };
        for chunk in admin::call_leader(masters, &request)?.chunks {
            if worst.len() < FILES_MAX {
                worst.entry(chunk.inode).or_insert((rank, admin::condition_name(condition)));
            }
        }
    }
    let request = pb::FindNamesRequest { inodes: worst.keys().copied().collect() };
    let names = admin::call_leader_within(masters, &request, SCAN_TIMEOUT)?.objects;
    let mut files: Vec<_> =
        names.iter().filter_map(|it| Some((*worst.get(&it.inode)?, File::from(it).describe()))).collect();
    files.sort();
    Ok(files.into_iter().map(|((_, condition), file)| FileAtRisk { file, condition }).collect())
}
