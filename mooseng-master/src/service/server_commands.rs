//! Encodes the workers' commands and pushes them to chunkservers.

use mooseng_protocol::convert::ranges_to_wire;
use mooseng_protocol::pb;
use mooseng_protocol::schema::{self, CopyChunk};
use mooseng_protocol::token::Priority;
use mooseng_types::{ChunkId, ChunkVersion, Code, ReplicaId, SessionId};

use super::cluster::Cluster;
use super::outbox::Outbox;
use super::tokens::Tokens;
use crate::group::Now;
use crate::multiregion::extent_source::{CloneScope, ExtentSource, Patch, SourceReplicas};
use crate::registry::Registry;
use crate::worker::{CloneChunk, Fetch, ServerCommand, Source};

fn part_source((address, index): (String, u8)) -> pb::PartSource {
    pb::PartSource { address, index: index.into() }
}

pub(crate) fn send_command(cluster: &Cluster, out: &mut Outbox, now: Now, command: ServerCommand) {
    let Some(conn) = cluster.registry.get(command.server()).and_then(|server| server.conn) else { return };
    match command {
        ServerCommand::Delete(_, replicas) => {
            let (full, parts): (Vec<ReplicaId>, Vec<ReplicaId>) =
                replicas.into_iter().partition(|replica| replica.is_full_copy());
            let chunks = full.into_iter().map(|replica| replica.chunk().raw()).collect();
            let parts = parts.into_iter().map(pb::PartRef::from).collect();
            out.push(conn, &pb::DeleteChunks { chunks, parts });
        }
        ServerCommand::Fetch(_, fetch) => {
            let copy = with_spare_sources(&cluster.registry, now, copy_command(&cluster.tokens, now, fetch));
            out.push(conn, &copy);
        }
        ServerCommand::Clone(_, clone) => {
            let copy = clone_command(&cluster.tokens, now, clone);
            out.push(conn, &copy);
        }
        ServerCommand::Reconcile(_, replica, version, holes) => {
            let command = schema::SettleChunk {
                chunk: replica.chunk().raw(),
                index: replica.index().into(),
                version: version.raw(),
                holes: ranges_to_wire(&holes),
            };
            out.push(conn, &command);
        }
        ServerCommand::Describe(_, shards) => {
            out.push(
                conn,
                &pb::DescribeShards { shards: shards.into_iter().map(pb::PartRef::from).collect() },
            );
        }
        ServerCommand::Verify(_, replicas) => {
            let parts = replicas.into_iter().map(pb::PartRef::from).collect();
            out.push(conn, &pb::VerifyChunks { parts });
        }
        ServerCommand::Quarantine(_, copies, keep_s) => {
            let condemned = |(replica, version): (ReplicaId, ChunkVersion)| pb::CondemnedCopy {
                chunk: replica.chunk().raw(),
                index: replica.index().into(),
                version: version.raw(),
            };
            let copies = copies.into_iter().map(condemned).collect();
            out.push(conn, &pb::QuarantineChunks { copies, keep_s });
        }
    }
}

fn clone_command(tokens: &Tokens, now: Now, clone: CloneChunk) -> schema::CopyChunk {
    // An empty list of ranges stands for the whole chunk. Otherwise the clone ends with its last range.
    let only = if let CloneScope::Only(ranges) = &clone.scope { ranges_to_wire(ranges) } else { Vec::new() };
    let mut command = schema::CopyChunk {
        length: only.last().map_or(clone.source.length, |last| last.to),
        only,
        compares: clone.scope == CloneScope::WholeUnlessSimilar,
        chunk: clone.chunk.raw(),
        version: clone.version.raw(),
        awaited: clone.awaited,
        is_import: clone.import_rate.is_some(),
        bytes_per_s: clone.import_rate.unwrap_or(0),
        is_remote: clone.is_remote,
        base: clone.base.map(|base| Box::new(clone_source(tokens, now, *base))),
        ..clone_source(tokens, now, clone.source)
    };
    if command.awaited {
        command.token = tokens.with_priority(command.token, Priority::Urgent);
    }
    command
}

/// Returns the fields of a clone's command that say where to read.
fn clone_source(tokens: &Tokens, now: Now, source: ExtentSource) -> schema::CopyChunk {
    let ExtentSource { chunk, version, length, replicas, patches } = source;
    let mut patches = patches.into_iter().map(|patch| patch_source(tokens, now, patch));
    let mut command = schema::CopyChunk {
        patch: patches.next(),
        upper_patches: patches.collect(),
        source_chunk: chunk.raw(),
        made_of: version.raw(),
        length,
        token: tokens.for_reading(now, SessionId::from_raw(0), chunk, version),
        ..Default::default()
    };
    match replicas {
        SourceReplicas::Copies(addresses) => {
            let mut addresses = addresses.into_iter();
            command.source = addresses.next().unwrap_or_default();
            command.fallbacks = addresses.collect();
        }
        SourceReplicas::Shards { code, shards } => {
            command.data_parts = code.data().into();
            command.parity_parts = code.parity().into();
            command.parts = shards.into_iter().map(part_source).collect();
        }
    }
    command
}

fn patch_source(tokens: &Tokens, now: Now, patch: Patch) -> pb::PatchSource {
    pb::PatchSource {
        addresses: patch.addresses,
        chunk: patch.chunk.raw(),
        version: patch.version.raw(),
        token: tokens.for_reading(now, SessionId::from_raw(0), patch.chunk, patch.version),
        patched: ranges_to_wire(&patch.patched),
        below_length: patch.below_length,
    }
}

/// Returns what a shard stores so that its layout can be rebuilt after a restore.
fn encoding(source: &Source) -> Option<pb::ShardEncoding> {
    let (code, chunk_length) = match source {
        Source::Copy { code, length_bytes, .. } => (code, u32::try_from(*length_bytes).unwrap_or(0)),
        Source::Shard { code, .. } | Source::Shards { code, .. } => (code, 0),
        _ => return None,
    };
    Some(pb::ShardEncoding {
        data_shards: code.data().into(),
        parity_shards: code.parity().into(),
        chunk_length,
    })
}

fn copy_command(tokens: &Tokens, now: Now, fetch: Fetch) -> schema::CopyChunk {
    let Fetch { replica, version, source, replace, awaited, priority } = fetch;
    let token = |version| {
        tokens.with_priority(
            tokens.for_reading(now, SessionId::from_raw(0), replica.chunk(), version),
            priority,
        )
    };
    let command = schema::CopyChunk {
        chunk: replica.chunk().raw(),
        part: replica.index().into(),
        version: version.raw(),
        replace,
        awaited,
        encoding: if replica.is_full_copy() { None } else { encoding(&source) },
        ..Default::default()
    };
    // For a replica that is computed from other data: `version` is that of the data to read, not of the result.
    let made = |version: ChunkVersion, code: Code| schema::CopyChunk {
        token: token(version),
        made_of: version.raw(),
        data_parts: code.data().into(),
        parity_parts: code.parity().into(),
        ..command.clone()
    };
    match source {
        Source::Same(source) | Source::Shard { address: source, .. } => {
            schema::CopyChunk { source, token: token(version), ..command }
        }
        Source::Small { address, length } => {
            schema::CopyChunk { source: address, length, token: token(version), ..command }
        }
        Source::Leased { address, origin } => {
            let token =
                tokens.with_priority(tokens.for_fetching(now, replica.chunk(), version, origin), priority);
            schema::CopyChunk { source: address, token, ..command }
        }
        Source::Staged { address, length } => {
            schema::CopyChunk { source: address, length, is_import: true, token: token(version), ..command }
        }
        Source::Copy { address, version, code, length_bytes } => schema::CopyChunk {
            source: address,
            length: u32::try_from(length_bytes).unwrap_or(u32::MAX),
            ..made(version, code)
        },
        Source::Shards { shards, version: made_of, code, patch, others } => {
            let other = |(address, replica): (String, ReplicaId)| pb::PartTarget {
                address,
                index: replica.index().into(),
                token: tokens.with_priority(tokens.for_delivering(now, replica, version), priority),
            };
            let others = others.into_iter().map(other).collect();
            let patch = patch.map(|patch| patch_source(tokens, now, patch));
            schema::CopyChunk {
                parts: shards.into_iter().map(part_source).collect(),
                patch,
                others,
                ..made(made_of, code)
            }
        }
    }
}

/// Adds to a fetch order all other replicas that can stand in for damaged blocks of its sources.
pub(crate) fn with_spare_sources(registry: &Registry, now: Now, mut command: CopyChunk) -> CopyChunk {
    let is_plain_copy = command.data_parts == 0;
    let version = ChunkVersion::from_raw(if is_plain_copy { command.version } else { command.made_of });
    for (address, index) in registry.repair_sources(ChunkId::from_raw(command.chunk), version, now.mono) {
        let index = u32::from(index);
        // A plain copy can fall back on the same replica of another server. A command without a `source` reads shards,
        // and gains those that it lacks. Index 0 stands for a full copy.
        if is_plain_copy && index == command.part && address != command.source {
            command.fallbacks.push(address);
        } else if command.source.is_empty()
            && index > 0
            && command.parts.iter().all(|part| part.index != index)
        {
            command.parts.push(pb::PartSource { address, index });
        }
    }
    command
}
