//! Names some of the files whose chunks are missing or endangered.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::pb;
use serde::Serialize;

use crate::admin::{self, Cells, File, Masters};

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

/// Queries the leaders of the cells that answer.
pub(super) fn at_risk(cells: &Cells) -> anyhow::Result<Vec<FileAtRisk>> {
    let mut files = Vec::new();
    let silent = cells.silent();
    for cell in cells.covered().into_iter().filter(|cell| !silent.contains(cell)) {
        files.extend(in_cell(&cells.masters(cell))?);
    }
    files.sort();
    Ok(files
        .into_iter()
        .take(FILES_MAX)
        .map(|((_, condition), file)| FileAtRisk { file, condition })
        .collect())
}

/// The rank and the name of a condition.
type Ranked = (usize, &'static str);

/// Queries one leader, which scans all directory entries for the names.
fn in_cell(masters: &Masters) -> anyhow::Result<Vec<(Ranked, String)>> {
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
    if worst.is_empty() {
        return Ok(Vec::new());
    }
    let request = pb::FindNamesRequest { inodes: worst.keys().copied().collect() };
    let names = masters.call_leader_within(&request, SCAN_TIMEOUT)?.objects;
    Ok(names
        .iter()
        .filter_map(|names| Some((*worst.get(&names.inode)?, File::new(masters, names).describe())))
        .collect())
}
