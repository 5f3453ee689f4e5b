//! Finds the servers from which a shard or a decoded copy is built.

use mooseng_types::{ChunkId, ReplicaId, ServerId};

use crate::repair::{Build, Origin};
use crate::worker::{Patch, Round, Source};

/// Returns the source from which `target` gets the replica with this index: the shard itself if it is being moved,
/// otherwise the inputs of the erasure code, the nearest to `target` first. `others` are further shards that are built
/// in the same pass, each with its server. Returns `None` if none of the servers is known.
pub(super) fn source(
    round: &Round<'_>,
    chunk: ChunkId,
    target: ServerId,
    index: u8,
    build: Build,
    others: &[(u8, ServerId)],
) -> Option<Source> {
    let address = |server: ServerId| Some(round.registry.get(server)?.address.clone());
    let distance = |server: ServerId| round.registry.distance(target, server);
    let Build { code, made_of: version, origin, .. } = build;
    Some(match origin {
        Origin::Copies(mut servers) => {
            let nearest = servers.iter().map(|server| distance(*server)).min();
            servers.retain(|server| Some(distance(*server)) == nearest);
            // Each shard is built from a different copy to spread the load.
            let place = usize::from(index) % servers.len().max(1);
            let length_bytes = round.ledger.reserved(chunk)?.length_bytes;
            Source::Copy { address: address(*servers.get(place)?)?, version, code, length_bytes }
        }
        Origin::Shards(mut shards) => match shards.iter().find(|(_, other)| *other == index) {
            Some((server, _)) => Source::Shard { address: address(*server)?, code },
            None => {
                shards.sort_by_key(|(server, _)| distance(*server));
                let shards = shards.iter().filter_map(|(server, index)| Some((address(*server)?, *index)));
                // Index 0 is a decoded full copy, which must include the patch over the shards.
                let patch = if index == 0 { patch(round, chunk) } else { None };
                let other = |&(index, server)| Some((address(server)?, ReplicaId::new(chunk, index)?));
                let others = others.iter().filter_map(other).collect();
                Source::Shards {
                    shards: shards.take(code.data().into()).collect(),
                    version,
                    code,
                    patch,
                    others,
                }
            }
        },
    })
}

/// Returns the patch over an erasure-coded chunk.
fn patch(round: &Round<'_>, chunk: ChunkId) -> Option<Patch> {
    let shards = round.state().chunk(chunk)?;
    let (patch, row) = round.state().chunk_table().patch_over(chunk, &shards)?;
    let servers = round.registry.addresses(patch, row.layout.copies().ok()?, round.now);
    Some(Patch {
        chunk: patch,
        version: row.committed,
        addresses: servers.into_iter().map(|(_, address)| address).collect(),
        patched: row.below?.patched,
        below_length: shards.valid_length,
    })
}
