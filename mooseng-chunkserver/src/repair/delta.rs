//! A delta: the clone of a chunk in another cell, which reads from there only what a nearby *base* lacks
//! (`docs/design/mirrors.md`). Does no I/O.
//!
//! The chunk is divided into sections of at most a block, each of which lies in one replica of the source and in one of
//! the base. The servers of both return the sections' digests. Each section is then zeros, or read from the base if the
//! digests are equal, or else from the source. The base is never trusted: its data must have the source's digest.
//!
//! A delta that *compares* ends after the digests if few blocks differ. The leader then orders a patch of those blocks.

mod layout;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use mooseng_protocol::digest::{self, Digest, SECTIONS_MAX};
use mooseng_protocol::{checksum, convert, pb, schema};
use mooseng_types::allocation::blocks_touching;
use mooseng_types::{BLOCK_SIZE, ByteRanges, CHUNK_SIZE};

use self::layout::{Layout, Place, Replica};

const BLOCK: u32 = BLOCK_SIZE as u32;
/// A chunk of up to this length is read whole, which saves a round trip and costs at most twice its changed blocks.
const WHOLE_MAX: u32 = 2 * BLOCK;
/// Maximum bytes per read request.
const READ_LENGTH: u32 = 256 << 10;
/// Maximum requests ahead. They must fit in a socket's buffer while its server is busy.
const AHEAD_MAX: usize = 128;

#[derive(Debug)]
struct Section {
    length: u32,
    /// Where the source has it; `None` once it is known to be zeros.
    source: Option<Place>,
    /// Where the base has it; `None` once the base is known to lack it, or to have other bytes there.
    base: Option<Place>,
    /// The digest at the source; that of zeros until the source has sent another.
    digest: Digest,
    /// The digest in the base, if it is known.
    base_digest: Option<Digest>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    SourceDigests,
    BaseDigests,
    Data,
}

/// One request, for the digests or the data of some sections.
#[derive(Debug)]
struct Step {
    /// The position in `Delta::replicas` of the replica that is asked.
    replica: usize,
    /// Positions in `Delta::sections`.
    sections: Vec<usize>,
    /// Where they are in the replica. Data has a single range.
    ranges: Vec<pb::ByteRange>,
}

/// A delta in progress. It has a next request until it is complete or has failed.
#[derive(Debug)]
pub(crate) struct Delta {
    /// Those of the source, and from `first_of_base` those of the base.
    replicas: Vec<Replica>,
    first_of_base: usize,
    sections: Vec<Section>,
    phase: Phase,
    /// The remaining steps of the phase.
    steps: VecDeque<Step>,
    /// The number of sections that have reached `output`.
    assembled: usize,
    output: Vec<u8>,
    /// Output is released in whole rows of the source, so that an ordinary clone can continue after it.
    row_bytes: usize,
    /// Whether [`Self::take_changes`] has yet to decide if any data is read.
    compares: bool,
}

impl Delta {
    /// Whether a command is worth the round trip for digests.
    pub(crate) fn suits(command: &schema::CopyChunk) -> bool {
        command.is_remote
            && command.source_chunk != 0
            && (WHOLE_MAX + 1..=CHUNK_SIZE as u32).contains(&command.length)
    }

    /// Returns `None` if the chunk must be read whole, for example to decode a missing data shard.
    pub(crate) fn new(command: &schema::CopyChunk) -> Option<Self> {
        if !Self::suits(command) {
            return None;
        }
        let mut replicas = Vec::new();
        let source = Layout::of(command, &mut replicas)?;
        // A data shard that no server has must be decoded, which only a whole read does.
        if replicas.iter().any(|replica| replica.addresses.is_empty()) {
            return None;
        }
        let first_of_base = replicas.len();
        let base = command.base.as_ref().and_then(|base| Layout::of(base, &mut replicas));
        let mut sections = Vec::new();
        let mut offset = 0;
        // A clone that produces a patch wants only these ranges, and zeros elsewhere. An empty list means the whole
        // chunk.
        let only = convert::ranges(&command.only).ok()?;
        let compares = command.compares && base.is_some();
        // A section ends where the source or the base continues in another place, or a wanted range begins or ends.
        while offset < command.length {
            let (in_source, source_end) = source.locate(offset);
            let (in_base, base_end) = base.as_ref().map_or((None, source_end), |base| base.locate(offset));
            let (is_wanted, wanted_end) = match only.overlapping(offset..source_end).next() {
                Some(range) if range.start <= offset => (true, range.end),
                Some(range) => (false, range.start),
                None => (only.is_empty(), source_end),
            };
            let length = source_end.min(base_end).min(wanted_end).min(command.length) - offset;
            sections.push(Section {
                length,
                source: if is_wanted { in_source } else { None },
                base: in_base,
                digest: digest::ZEROS,
                // Bytes that the base does not store count as zeros, so their digest needs no request.
                base_digest: in_base.is_none().then_some(digest::ZEROS),
            });
            offset += length;
        }
        let mut delta = Self {
            replicas,
            first_of_base,
            sections,
            phase: Phase::SourceDigests,
            steps: VecDeque::new(),
            assembled: 0,
            output: Vec::new(),
            row_bytes: (command.data_parts.max(1) * BLOCK) as usize,
            compares,
        };
        delta.plan();
        (!delta.steps.is_empty()).then_some(delta)
    }

    /// Returns where this phase reads a section, if it does.
    fn place_of(&self, section: &Section) -> Option<Place> {
        let base = section.base.filter(|place| self.replicas[place.replica].attempts_left > 0);
        match self.phase {
            Phase::SourceDigests => section.source,
            // Zeros in the source are a change if the base has data there.
            Phase::BaseDigests if self.compares || section.source.is_some() => base,
            Phase::BaseDigests => None,
            Phase::Data => section.source.map(|source| base.unwrap_or(source)),
        }
    }

    /// Ends a comparison once all digests are known. Returns the changed blocks if they are at most half of the chunk;
    /// otherwise the delta continues.
    pub(crate) fn take_changes(&mut self) -> Option<ByteRanges> {
        if self.phase != Phase::Data || !self.compares {
            return None;
        }
        self.compares = false;
        let mut changed = ByteRanges::new();
        let mut offset = 0;
        for section in &self.sections {
            if section.base_digest != Some(section.digest) {
                changed.insert(blocks_touching(offset..offset + section.length));
            }
            offset += section.length;
        }
        let changed_bytes: u32 = changed.iter().map(|range| range.end - range.start).sum();
        (changed_bytes <= offset / 2).then_some(changed)
    }

    /// Groups the sections that this phase still has to read into steps, each of which is one request to one replica.
    ///
    /// Data must arrive in the order of the chunk, so a step for data covers consecutive sections that are also
    /// adjacent in the replica. Digests may arrive in any order, so a step for digests covers any sections of its
    /// replica.
    fn plan(&mut self) {
        let is_data = self.phase == Phase::Data;
        let remaining = self.sections.iter().enumerate().skip(self.assembled);
        let mut places: Vec<_> =
            remaining.filter_map(|(index, section)| Some((index, self.place_of(section)?))).collect();
        if !is_data {
            places.sort_by_key(|(_, place)| place.replica);
        }
        self.steps.clear();
        for (index, Place { replica, offset: from }) in places {
            let to = from + self.sections[index].length;
            let fits = |step: &Step| {
                let is_next =
                    step.sections.last().is_some_and(|last| last + 1 == index) && step.ranges[0].to == from;
                if is_data {
                    is_next && to - step.ranges[0].from <= READ_LENGTH
                } else {
                    step.sections.len() < SECTIONS_MAX
                }
            };
            let Some(step) = self.steps.back_mut().filter(|step| step.replica == replica && fits(step))
            else {
                self.steps.push_back(Step {
                    replica,
                    sections: vec![index],
                    ranges: vec![pb::ByteRange { from, to }],
                });
                continue;
            };
            step.sections.push(index);
            // A server returns one digest for each block that a range touches. Two sections of one block therefore keep
            // separate ranges, or they would get a single digest.
            match step.ranges.last_mut() {
                Some(last) if last.to == from && (is_data || from.is_multiple_of(BLOCK)) => last.to = to,
                _ => step.ranges.push(pb::ByteRange { from, to }),
            }
        }
    }

    /// Moves on from a phase that has no step left.
    fn advance(&mut self) {
        while self.steps.is_empty() && self.phase != Phase::Data {
            self.phase = if self.phase == Phase::SourceDigests { Phase::BaseDigests } else { Phase::Data };
            self.plan();
        }
    }

    /// Whether the next request is for the base.
    pub(crate) fn reads_base(&self) -> bool {
        self.steps.front().is_some_and(|step| step.replica >= self.first_of_base)
    }

    /// Returns the address for the next request.
    pub(crate) fn address(&self) -> Option<&str> {
        self.replicas[self.steps.front()?.replica].addresses.first().map(String::as_str)
    }

    /// Builds the next request.
    pub(crate) fn request(&self) -> Option<pb::ReadChunkRequest> {
        self.steps.front().map(|step| self.request_for(step))
    }

    /// Returns the later requests to the replica of the next one, so that they can be sent ahead. It looks only as far
    /// as the next `bytes_max` bytes from the source. Requests to the base are never sent ahead.
    pub(crate) fn following(&self, bytes_max: usize) -> Vec<pb::ReadChunkRequest> {
        let Some(next) = self.steps.front() else { return Vec::new() };
        if self.reads_base() {
            return Vec::new();
        }
        let mut bytes = 0;
        let remote = self.steps.iter().skip(1).filter(|step| step.replica < self.first_of_base);
        let within_limit = remote.take_while(|step| {
            bytes += self.reply_bytes(step);
            bytes <= bytes_max
        });
        within_limit
            .filter(|step| step.replica == next.replica)
            .take(AHEAD_MAX)
            .map(|step| self.request_for(step))
            .collect()
    }

    fn reply_bytes(&self, step: &Step) -> usize {
        match self.phase {
            Phase::Data => (step.ranges[0].to - step.ranges[0].from) as usize,
            Phase::SourceDigests | Phase::BaseDigests => step.sections.len() * size_of::<Digest>(),
        }
    }

    fn request_for(&self, step: &Step) -> pb::ReadChunkRequest {
        let replica = &self.replicas[step.replica];
        let request = pb::ReadChunkRequest {
            token: replica.token.clone(),
            chunk: replica.id.chunk().raw(),
            part: replica.id.index().into(),
            version: replica.version,
            // The server then finds its own damage, and its writers do not wait for a slow link.
            verify: true,
            whole: true,
            ..Default::default()
        };
        if self.phase == Phase::Data {
            pb::ReadChunkRequest {
                offset: step.ranges[0].from,
                length: self.reply_bytes(step) as u32,
                ..request
            }
        } else {
            pb::ReadChunkRequest { digests_of: step.ranges.clone(), ..request }
        }
    }

    /// Processes the reply to the next request, and returns whether the delta continues. The caller checks the source's
    /// version before, and afterwards takes all [output](Self::next_output).
    pub(crate) fn take(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> bool {
        let is_base = self.reads_base();
        let Some(step) = self.steps.pop_front() else { return false };
        let replica = &self.replicas[step.replica];
        // A reply from the base normally needs no check, because its data must match the source's digests. A comparison
        // reads no data that would expose a wrong digest, so it checks the base's replies like those of the source.
        let is_sound = (is_base && !self.compares)
            || (reply.version == replica.version
                && reply.copy_length >= replica.length_min
                && checksum::matches(replica.id, reply.offset.into(), piece, &reply.checksums));
        let is_taken = is_sound
            && match self.phase {
                Phase::Data => self.take_data(&step, reply, piece),
                Phase::SourceDigests | Phase::BaseDigests => self.take_digests(&step, piece),
            };
        if !is_taken {
            self.steps.push_front(step);
            return self.failed();
        }
        // After progress even the same server gets another attempt, because a slow link may break a connection.
        let replica = &mut self.replicas[step.replica];
        replica.attempts_left = replica.addresses.len() + 1;
        self.advance();
        true
    }

    /// Stores the digests of a step's sections. Returns `false` if the reply has the wrong length.
    fn take_digests(&mut self, step: &Step, piece: &[u8]) -> bool {
        if piece.len() != self.reply_bytes(step) {
            return false;
        }
        let digests: &[Digest] = piece.as_chunks().0;
        for (index, found) in step.sections.iter().zip(digests) {
            let section = &mut self.sections[*index];
            if self.phase == Phase::SourceDigests {
                section.digest = *found;
                if *found == digest::ZEROS {
                    section.source = None;
                }
            } else {
                section.base_digest = Some(*found);
                if *found != section.digest {
                    section.base = None;
                }
            }
        }
        true
    }

    /// Appends a step's data to the output. Returns `false`, and appends nothing, if the reply is incomplete or the
    /// base's data differs from the source's.
    fn take_data(&mut self, step: &Step, reply: &pb::ReadChunkReply, piece: &[u8]) -> bool {
        let pb::ByteRange { from, to } = step.ranges[0];
        // The piece may begin before the range. Bytes beyond the end of the replica are not sent, and read as zeros.
        let stored = to.min(reply.copy_length).saturating_sub(from) as usize;
        let skipped = from.checked_sub(reply.offset);
        let Some(bytes) = skipped.and_then(|skipped| piece.get(skipped as usize..)?.get(..stored)) else {
            return false;
        };
        let start = self.output.len();
        self.output.extend_from_slice(bytes);
        self.output.resize(start + (to - from) as usize, 0);
        let is_base = step.replica >= self.first_of_base;
        if is_base && !self.has_source_digests(step, &self.output[start..]) {
            self.output.truncate(start);
            return false;
        }
        self.assembled += step.sections.len();
        true
    }

    /// Whether each section in the data of a step has the digest that the source has sent for it.
    fn has_source_digests(&self, step: &Step, mut data: &[u8]) -> bool {
        for index in &step.sections {
            let section = &self.sections[*index];
            let bytes = data.split_off(..section.length as usize);
            if bytes.map(digest::of_section) != Some(section.digest) {
                return false;
            }
        }
        true
    }

    /// Handles a failure of the next request. Returns whether the delta continues, with another server or without a
    /// replica of the base.
    pub(crate) fn failed(&mut self) -> bool {
        let Some(step) = self.steps.front() else { return false };
        let replica = &mut self.replicas[step.replica];
        replica.attempts_left = replica.attempts_left.saturating_sub(1);
        if replica.attempts_left > 0 {
            replica.addresses.rotate_left(1);
            return true;
        }
        if !self.reads_base() {
            return false;
        }
        // The new plan leaves out this replica of the base, so the data of its sections comes from the source.
        self.plan();
        self.advance();
        true
    }

    /// Returns the next bytes of the chunk if they are ready, and whether they are its last.
    pub(crate) fn next_output(&mut self) -> Option<(Vec<u8>, bool)> {
        static HOLE: [u8; BLOCK as usize] = [0; BLOCK as usize];
        // A comparison that is still undecided may end without any data.
        if self.compares {
            return None;
        }
        // Sections of zeros need no request, so they are added here, a bounded amount at a time.
        while self.output.len() < self.row_bytes.max(READ_LENGTH as usize)
            && let Some(zeros) = self.sections.get(self.assembled).filter(|section| section.source.is_none())
        {
            self.output.extend_from_slice(&HOLE[..zeros.length as usize]);
            self.assembled += 1;
        }
        let is_last = self.assembled == self.sections.len();
        let ready = self.output.len() - if is_last { 0 } else { self.output.len() % self.row_bytes };
        (ready > 0).then(|| {
            let rest = self.output.split_off(ready);
            (std::mem::replace(&mut self.output, rest), is_last)
        })
    }
}
