//! *Killing a chunkserver loses no copy*: if its machine kept running, it retains every copy, and none is newly in
//! doubt.

use mooseng_types::{ChunkVersion, ReplicaId};

/// A copy or shard on a server, its version, and whether it is in doubt.
pub(crate) type CopyOnDisk = (ReplicaId, ChunkVersion, bool);

/// Returns the copies that a kill lost or changed.
pub(crate) fn kill_keeps_copies(before: &[CopyOnDisk], after: &[CopyOnDisk]) -> Vec<String> {
    let lost = before.iter().filter(|copy| !after.contains(copy));
    lost.map(|(part, version, in_doubt)| {
        format!(
            "kill_keeps_copies: {part} in {version}, in doubt: {in_doubt}, was lost or changed by the kill"
        )
    })
    .collect()
}
