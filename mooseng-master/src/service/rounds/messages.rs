//! Converts the messages of rounds to and from the schema.
//!
//! A function such as `ask` builds the wire form of a message, and its `read_` counterpart parses it. An extent is the
//! committed data at one chunk index of a file.

use std::time::Duration;

use mooseng_meta::ObjectId;
use mooseng_meta::staged_chunks::{self, WantedExtent};
use mooseng_protocol::schema::round_message::Body;
use mooseng_protocol::{convert, pb, schema};
use mooseng_types::{CHUNK_SIZE, CellId, ChunkId, ChunkIndex, ChunkVersion, ID_COUNT_MAX, InodeId};

use crate::multiregion::extent_source::{ExtentSource, Patch, SourceReplicas};
use crate::multiregion::replication::{Answer, Ask, AskId, Held, Page, Position, Read, StreamId};

/// The maximum number of extents in a list.
pub(super) const EXTENTS_MAX: usize = 256;

/// The bytes of a list of located extents. A single one stays far below the size limit of a cell message.
const LOCATED_BYTES_MAX: usize = 512 << 10;

/// Splits located extents into lists that each fit into a message. The location of patches can take 40 KiB.
pub(super) fn in_batches<T: prost::Message>(extents: Vec<T>) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut bytes: usize = 0;
    for extent in extents {
        let length = extent.encoded_len();
        match batches.last_mut() {
            Some(batch) if bytes + length <= LOCATED_BYTES_MAX => {
                batch.push(extent);
                bytes += length;
            }
            _ => {
                batches.push(vec![extent]);
                bytes = length;
            }
        }
    }
    batches
}

pub(super) fn micros(time: Duration) -> u64 {
    time.as_micros().try_into().unwrap_or(u64::MAX)
}

pub(super) fn ask(Ask { id, base, wants_round, unusable, missing_base, .. }: Ask) -> Body {
    Body::Ask(pb::RoundAsk {
        term: id.term,
        sent_us: micros(id.sent),
        base,
        wants_round,
        unusable,
        missing_base,
    })
}

pub(super) fn read_ask(ask: pb::RoundAsk, source_epoch: u64) -> Ask {
    let pb::RoundAsk { term, sent_us, base, wants_round, unusable, missing_base } = ask;
    let id = AskId { term, sent: Duration::from_micros(sent_us) };
    Ask { id, source_epoch, base, wants_round, unusable, missing_base }
}

pub(super) fn answer(Answer { to, held }: Answer) -> Body {
    let refused = held.is_none();
    let Held { base, open, open_age, is_unchanged: unchanged, problem } = held.unwrap_or_default();
    let term = to.term;
    let sent_us = micros(to.sent);
    let open_age_us = micros(open_age);
    Body::Answer(pb::RoundAnswer { term, sent_us, base, open, open_age_us, unchanged, problem, refused })
}

pub(super) fn read_answer(answer: pb::RoundAnswer) -> Answer {
    let pb::RoundAnswer { term, sent_us, base, open, open_age_us, unchanged, problem, refused } = answer;
    let held =
        Held { base, open, open_age: Duration::from_micros(open_age_us), is_unchanged: unchanged, problem };
    Answer { to: AskId { term, sent: Duration::from_micros(sent_us) }, held: (!refused).then_some(held) }
}

fn round_position(Position { cursor, records, hash }: Position) -> pb::RoundPosition {
    pb::RoundPosition { cursor, records, hash }
}

fn read_round_position(position: Option<pb::RoundPosition>) -> Position {
    let pb::RoundPosition { cursor, records, hash } = position.unwrap_or_default();
    Position { cursor, records, hash }
}

pub(super) fn read(Read { stream, snapshot, base, first, start, limit }: Read) -> Body {
    let StreamId { term, number: stream } = stream;
    let start = Some(round_position(start));
    Body::Read(pb::RoundRead { snapshot, base, term, stream, first, start, pages: limit })
}

pub(super) fn read_read(read: pb::RoundRead) -> Read {
    let pb::RoundRead { snapshot, base, term, stream, first, start, pages } = read;
    let stream = StreamId { term, number: stream };
    let start = read_round_position(start);
    Read { stream, snapshot, base, first, start, limit: pages }
}

pub(super) fn page(Page { stream, snapshot, number, records, end, is_last, checksum }: Page) -> Body {
    let StreamId { term, number: stream } = stream;
    let end = Some(round_position(end));
    Body::Page(pb::RoundPage { snapshot, term, stream, number, records, end, last: is_last, checksum })
}

pub(super) fn read_page(page: pb::RoundPage) -> Page {
    let pb::RoundPage { snapshot, term, stream, number, records, end, last, checksum } = page;
    let stream = StreamId { term, number: stream };
    let end = read_round_position(end);
    Page { stream, snapshot, number, records, end, is_last: last, checksum }
}

pub(super) fn extent(wanted: &WantedExtent) -> schema::RoundExtent {
    schema::RoundExtent {
        // The wire form is the inode id without its cell, which `read_position` replaces by that of the reader.
        object: wanted.inode.raw() & ID_COUNT_MAX,
        index: wanted.index.raw(),
        ..Default::default()
    }
}

/// Returns an extent's position in `cell`.
pub(super) fn read_position(extent: &schema::RoundExtent, cell: CellId) -> Option<staged_chunks::Position> {
    let object = (extent.object <= ID_COUNT_MAX).then(|| ObjectId::of(InodeId::from_raw(extent.object)))?;
    Some((object.in_cell(cell), ChunkIndex::from_raw(extent.index)))
}

pub(super) fn extent_source(
    ExtentSource { chunk, version, length, replicas, patches }: ExtentSource,
) -> schema::ExtentSource {
    let mut patches =
        patches.into_iter().map(|Patch { chunk, version, addresses, patched, below_length }| {
            pb::ExtentPatch {
                chunk: chunk.raw(),
                version: version.raw(),
                addresses,
                patched: convert::ranges_to_wire(&patched),
                below_length,
            }
        });
    let whole = schema::ExtentSource {
        chunk: chunk.raw(),
        version: version.raw(),
        length,
        patch: patches.next(),
        upper_patches: patches.collect(),
        ..Default::default()
    };
    match replicas {
        SourceReplicas::Copies(addresses) => schema::ExtentSource { addresses, ..whole },
        SourceReplicas::Shards { code, shards } => schema::ExtentSource {
            data_shards: code.data().into(),
            parity_shards: code.parity().into(),
            shards: shards.iter().map(|(_, index)| u32::from(*index)).collect(),
            addresses: shards.into_iter().map(|(address, _)| address).collect(),
            ..whole
        },
    }
}

/// Returns `None` if the source is invalid.
pub(super) fn read_extent_source(source: schema::ExtentSource) -> Option<ExtentSource> {
    let schema::ExtentSource {
        chunk,
        version,
        length,
        addresses,
        data_shards,
        parity_shards,
        shards,
        patch,
        upper_patches,
    } = source;
    let read_patch = |patch: pb::ExtentPatch| {
        let chunk = ChunkId::from_raw(patch.chunk);
        let version = ChunkVersion::from_raw(patch.version);
        let patched = convert::ranges(&patch.patched).ok()?;
        Some(Patch { chunk, version, addresses: patch.addresses, patched, below_length: patch.below_length })
    };
    let replicas = if data_shards == 0 {
        SourceReplicas::Copies(addresses)
    } else {
        let shard = |(address, index): (String, u32)| Some((address, index.try_into().ok()?));
        SourceReplicas::Shards {
            code: convert::code(data_shards, parity_shards).ok()?,
            shards: addresses.into_iter().zip(shards).map(shard).collect::<Option<_>>()?,
        }
    };
    let source = ExtentSource {
        patches: patch.into_iter().chain(upper_patches).map(read_patch).collect::<Option<_>>()?,
        chunk: ChunkId::from_raw(chunk),
        version: ChunkVersion::from_raw(version),
        length,
        replicas,
    };
    (u64::from(length) <= CHUNK_SIZE && source.is_readable()).then_some(source)
}
