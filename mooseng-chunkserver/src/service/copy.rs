//! Server-side copies: assembles a range from the copies or shards of other chunks, and turns it into ordinary writes.
//! The caller provides the transport.

use mooseng_env::Buffer;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, convert, pb};
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkCause, Code};

use crate::erasure::{ShardPieces, parity_block};
use crate::service::completion::fault;
use crate::service::request::Tokens;
use crate::store::READ_MAX;

/// Source ranges per request. Each costs a read of its own.
const SOURCES_MAX: usize = 16;
/// Servers per source or destination: the shards of the widest code.
const SERVERS_MAX: usize = 48;
const BLOCK: usize = BLOCK_SIZE as usize;

/// Receives the reply to a read, and its payload.
pub(crate) type Take<'a> = &'a mut dyn FnMut(&pb::ReadChunkReply, &[u8]) -> Result<(), CallError>;

/// Reads from chunkservers, including this one.
pub(crate) trait Sources {
    /// Sends a read request, and passes the reply and its payload to `take`.
    fn read(
        &mut self,
        server: &pb::ServerAddress,
        request: &pb::ReadChunkRequest,
        take: Take<'_>,
    ) -> Result<(), CallError>;

    /// Ranks a server; lower ranks are asked first.
    fn rank(&self, server: &pb::ServerAddress) -> u8;
}

/// A valid copy request.
#[derive(Debug)]
pub(crate) struct RangeCopy {
    /// The number of this server.
    pub(crate) server: u32,
    pub(crate) length: usize,
    sources: Vec<pb::CopySource>,
    targets: Vec<(pb::ServerAddress, pb::WriteChunkRequest)>,
    /// The erasure code of the destination; `None` if it is stored as full copies.
    code: Option<Code>,
}

/// One write of a copy.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) server: pb::ServerAddress,
    pub(crate) request: pb::WriteChunkRequest,
    /// The shard's data; `None` for a full copy, which gets the data itself.
    pub(crate) shard: Option<Buffer>,
}

fn rejected(what: &str) -> CallError {
    CallError::Rejected { message: format!("invalid copy request: {what}") }
}

impl RangeCopy {
    /// Checks the request's limits and its write tokens. The sources check the read tokens.
    pub(crate) fn admit(
        request: pb::CopyRangeRequest,
        tokens: &mut Tokens,
        now_unix_s: u64,
    ) -> Result<Self, CallError> {
        let pb::CopyRangeRequest { server, length, sources, targets, data_parts, parity_parts } = request;
        let code = (data_parts > 0).then(|| convert::code(data_parts, parity_parts)).transpose()?;
        let length = u64::from(length);
        if length == 0 || length > READ_MAX || code.is_some_and(|code| length % code.row_bytes() != 0) {
            return Err(rejected("the length must be 1 byte to 1 MiB, and whole rows for shards"));
        }
        let is_valid = |source: &pb::CopySource| {
            let end = |start: u32| u64::from(start) + u64::from(source.length);
            end(source.position) <= length
                && end(source.offset) <= CHUNK_SIZE
                && source.servers.len() <= SERVERS_MAX
        };
        if sources.len() > SOURCES_MAX || !sources.iter().all(is_valid) {
            return Err(rejected("too many sources, or one is out of range"));
        }
        if targets.is_empty() || targets.len() > code.map_or(1, |code| code.shards().into()) {
            return Err(rejected("it needs one chain, or one server per shard"));
        }
        let admit = |target: pb::CopyTarget| {
            let (Some(server), Some(write)) = (target.server, target.write) else {
                return Err(rejected("an empty target"));
            };
            let replica = convert::replica(write.chunk, write.part)?;
            let matches_code = match code {
                Some(code) => (1..=code.shards()).contains(&replica.index()),
                None => replica.is_full_copy(),
            };
            if !matches_code {
                return Err(rejected("a target does not match the code"));
            }
            if !tokens.check(&write.token, replica, now_unix_s)?.write {
                return Err(fault(ChunkCause::TokenInvalid, "the token does not allow writing"));
            }
            Ok((server, write))
        };
        let targets = targets.into_iter().map(admit).collect::<Result<_, _>>()?;
        Ok(Self { server, length: length as usize, sources, targets, code })
    }

    /// Fills `data`, which has the length of the copy, with verified bytes.
    pub(crate) fn read(&self, from: &mut impl Sources, data: &mut [u8]) -> Result<(), CallError> {
        data.fill(0);
        for source in &self.sources {
            let mut rest = &mut data[source.position as usize..][..source.length as usize];
            let mut offset = u64::from(source.offset);
            while !rest.is_empty() {
                // A reply extends to block boundaries, and must still fit into a frame.
                let length = rest.len().min((READ_MAX - offset % READ_MAX) as usize);
                let (range, tail) = rest.split_at_mut(length);
                match source.data_parts {
                    0 => read_copy(from, source, offset, range)?,
                    _ => read_shards(from, source, offset, range)?,
                }
                rest = tail;
                offset += length as u64;
            }
        }
        Ok(())
    }

    /// Returns the writes that store `data`. `memory` provides the buffers of shards.
    pub(crate) fn writes(
        self,
        data: &[u8],
        memory: impl Fn(usize) -> Buffer,
    ) -> Result<Vec<Write>, CallError> {
        let write = |(server, mut request): (pb::ServerAddress, pb::WriteChunkRequest)| {
            let replica = convert::replica(request.chunk, request.part)?;
            let make_shard = |code: Code| {
                let mut shard = memory(data.len() / usize::from(code.data()));
                encode(code, replica.index(), data, &mut shard).map(|()| shard)
            };
            let shard =
                self.code.map(|code| make_shard(code).ok_or_else(|| rejected("the code"))).transpose()?;
            request.checksums =
                checksum::of_range(replica, request.offset.into(), shard.as_deref().unwrap_or(data));
            Ok(Write { server, request, shard })
        };
        self.targets.into_iter().map(write).collect()
    }
}

/// Computes a shard of whole rows.
fn encode(code: Code, index: u8, data: &[u8], shard: &mut [u8]) -> Option<()> {
    for (row, block) in data.chunks(code.row_bytes() as usize).zip(shard.chunks_mut(BLOCK)) {
        // A data shard's index selects a block of the row. A higher index is that of a parity shard.
        match row.chunks(BLOCK).nth(usize::from(index) - 1) {
            Some(data) => block.copy_from_slice(data),
            None => parity_block(code, index, row, block)?,
        }
    }
    Some(())
}

/// Returns the source's servers that have an address, with their positions from 1, in the order to ask them.
fn candidates<'a>(from: &impl Sources, source: &'a pb::CopySource) -> Vec<(u8, &'a pb::ServerAddress)> {
    let mut servers: Vec<_> = (1..).zip(&source.servers).filter(|(_, at)| !at.address.is_empty()).collect();
    // The ranks are 0 for this server, 1 for another and 2 for one that has failed. Data shards come first and need no
    // decoding, so a local parity shard must not pass them: for shards, rank 0 counts as 1.
    let floor = u8::from(source.data_parts > 0);
    servers.sort_by_cached_key(|(_, at)| from.rank(at).max(floor));
    servers
}

fn no_source() -> CallError {
    fault(ChunkCause::NoCopy, "too few servers have the source")
}

fn read_copy(
    from: &mut impl Sources,
    source: &pb::CopySource,
    offset: u64,
    range: &mut [u8],
) -> Result<(), CallError> {
    let mut failure = no_source();
    for (_, server) in candidates(from, source) {
        match read_replica(from, source, server, 0, offset, range) {
            Ok(()) => return Ok(()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Reads the rows around a range from as many shards as the code has data shards, and decodes them.
fn read_shards(
    from: &mut impl Sources,
    source: &pb::CopySource,
    offset: u64,
    range: &mut [u8],
) -> Result<(), CallError> {
    let parity = (source.servers.len() as u32).saturating_sub(source.data_parts);
    let code = convert::code(source.data_parts, parity)?;
    let first = offset / code.row_bytes();
    let end = (offset + range.len() as u64).div_ceil(code.row_bytes());
    let mut piece = vec![0; (end - first) as usize * BLOCK];
    let mut pieces = ShardPieces::new(code);
    let mut failure = no_source();
    for (index, server) in candidates(from, source) {
        match read_replica(from, source, server, index, first * BLOCK_SIZE, &mut piece) {
            Ok(()) => pieces.add(index, &piece),
            Err(error) => failure = error,
        }
        if pieces.is_complete() {
            let rows = pieces.decode_chunk().ok_or_else(|| rejected("the source's code"))?;
            range.copy_from_slice(&rows[(offset - first * code.row_bytes()) as usize..][..range.len()]);
            return Ok(());
        }
    }
    Err(failure)
}

/// Reads a range of one copy or shard. Bytes beyond its end are zeros.
fn read_replica(
    from: &mut impl Sources,
    source: &pb::CopySource,
    server: &pb::ServerAddress,
    index: u8,
    offset: u64,
    range: &mut [u8],
) -> Result<(), CallError> {
    let replica = convert::replica(source.chunk, index.into())?;
    let request = pb::ReadChunkRequest {
        token: source.token.clone(),
        chunk: source.chunk,
        version: source.version,
        offset: offset as u32,
        length: range.len() as u32,
        // The source then finds its own damage, and sends no file pages that a write of this copy would wait for.
        verify: true,
        intact: source.intact,
        whole: true,
        part: index.into(),
        ..Default::default()
    };
    from.read(server, &request, &mut |reply, payload| {
        // A full copy (index 0) may be newer than requested. A shard is decoded with others, and must match exactly.
        if reply.version < source.version || (index > 0 && reply.version != source.version) {
            return Err(fault(ChunkCause::Stale, format!("{replica} has version {}", reply.version)));
        }
        // The replica may end within the range, and the payload may begin before it.
        let stored = range.len().min(u64::from(reply.copy_length).saturating_sub(offset) as usize);
        let skipped = offset.checked_sub(reply.offset.into()).map(|skipped| skipped as usize);
        let bytes =
            if stored == 0 { Some(&[][..]) } else { skipped.and_then(|at| payload.get(at..at + stored)) };
        let is_intact = checksum::matches(replica, reply.offset.into(), payload, &reply.checksums);
        match bytes {
            Some(bytes) if is_intact => range[..stored].copy_from_slice(bytes),
            _ => {
                let message = format!("the data of {replica} is incomplete or damaged");
                return Err(fault(ChunkCause::Garbled, message));
            }
        }
        range[stored..].fill(0);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use mooseng_env::BufferPool;
    use mooseng_protocol::token::{Token, TokenKey};
    use mooseng_types::{ChunkVersion, SessionId};
    use proptest::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Servers by number, each with one replica of chunk 1 at version 2, and perhaps a defect.
    struct Servers(Vec<(Vec<u8>, u8)>);

    impl Sources for Servers {
        fn read(
            &mut self,
            server: &pb::ServerAddress,
            request: &pb::ReadChunkRequest,
            take: Take<'_>,
        ) -> Result<(), CallError> {
            let (bytes, defect) = &self.0[server.server as usize];
            let end = ((request.offset + request.length) as usize).next_multiple_of(BLOCK).min(bytes.len());
            let start = (request.offset as usize / BLOCK * BLOCK).min(end);
            assert!(end - start <= MIB, "the reply fits into a frame");
            let mut payload = bytes[start..end].to_vec();
            let checksums = checksum::of_range(convert::replica(1, request.part)?, start as u64, &payload);
            let offset = start as u32;
            let copy_length = bytes.len() as u32;
            let mut reply = pb::ReadChunkReply { version: 2, copy_length, offset, checksums };
            match defect {
                1 => return Err(fault(ChunkCause::Unreachable, "")),
                2 => payload.iter_mut().for_each(|byte| *byte ^= 1),
                3 => (payload, reply.checksums) = (Vec::new(), Vec::new()),
                4 => (payload, reply.checksums, reply.copy_length, reply.version) = (vec![], vec![], 0, 1),
                _ => {}
            }
            take(&reply, &payload)
        }

        fn rank(&self, _: &pb::ServerAddress) -> u8 {
            1
        }
    }

    fn address(server: u32) -> pb::ServerAddress {
        pb::ServerAddress { server, address: format!("s{server}"), region: String::new() }
    }

    fn target(index: u32, write: bool) -> pb::CopyTarget {
        let version = ChunkVersion::from_raw(1);
        let token = TokenKey::new(&[1; 32]).sign(&Token {
            part: convert::replica(9, index).unwrap(),
            base_version: version,
            version,
            read: true,
            write,
            create: write,
            session: SessionId::from_raw(1),
            expiry_unix_s: 9,
        });
        let token = token.to_vec().into();
        let write = pb::WriteChunkRequest { token, chunk: 9, part: index, ..Default::default() };
        pb::CopyTarget { server: Some(address(index)), write: Some(write) }
    }

    fn request() -> pb::CopyRangeRequest {
        pb::CopyRangeRequest { length: MIB as u32, targets: vec![target(0, true)], ..Default::default() }
    }

    fn admit(request: pb::CopyRangeRequest) -> Result<RangeCopy, CallError> {
        RangeCopy::admit(request, &mut Tokens::new(TokenKey::new(&[1; 32])), 1)
    }

    fn pattern(length: usize) -> Vec<u8> {
        let period: Vec<u8> = (0..=250).collect();
        let mut bytes = period.repeat(length / period.len() + 1);
        bytes.truncate(length);
        bytes
    }

    fn shards(code: Code, bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut rows = bytes.to_vec();
        rows.resize(bytes.len().next_multiple_of(code.row_bytes() as usize), 0);
        let shard = |index| {
            let mut shard = vec![0; rows.len() / usize::from(code.data())];
            encode(code, index, &rows, &mut shard).unwrap();
            shard.truncate(code.shard_length(index, bytes.len() as u64) as usize);
            shard
        };
        (1..=code.shards()).map(shard).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_range_is_read_despite_one_defective_server(
            data_parts in 0..4u8, stored in 1..2 * MIB, offset in 0..3 * MIB / 2, position in 0..MIB,
            (defective, defect) in (0..2usize, 0..5u8),
        ) {
            let mut bytes = pattern(stored);
            let replicas = Code::new(data_parts, 1).map_or_else(|| vec![bytes.clone(); 2], |code| shards(code, &bytes));
            let mut servers = Servers(replicas.into_iter().map(|bytes| (bytes, 0)).collect());
            servers.0[defective].1 = defect;
            let source = pb::CopySource {
                position: position as u32,
                length: (MIB - position) as u32,
                chunk: 1,
                version: 2,
                offset: offset as u32,
                servers: (0..servers.0.len() as u32).map(address).collect(),
                data_parts: data_parts.into(),
                ..Default::default()
            };
            let copy = admit(pb::CopyRangeRequest { sources: vec![source], ..request() }).unwrap();
            let mut data = vec![7; MIB];
            copy.read(&mut servers, &mut data).unwrap();
            bytes.resize(3 * MIB, 0);
            prop_assert!(data == [&vec![0; position][..], &bytes[offset..][..MIB - position]].concat());
            servers.0[..2].iter_mut().for_each(|server| server.1 = 1);
            prop_assert!(copy.read(&mut servers, &mut data).is_err());
        }
    }

    #[test]
    fn written_shards_have_their_checksums_and_decode() {
        let targets = (3..=6).map(|index| target(index, true)).collect();
        let data = pattern(MIB);
        let copy = admit(pb::CopyRangeRequest { targets, data_parts: 4, parity_parts: 2, ..request() });
        let memory = BufferPool::new(MIB);
        let mut pieces = ShardPieces::new(Code::new(4, 2).unwrap());
        for write in copy.unwrap().writes(&data, |length| memory.take_unbounded(length)).unwrap() {
            let replica = convert::replica(9, write.request.part).unwrap();
            let shard = write.shard.unwrap();
            assert!(checksum::matches(replica, 0, &shard, &write.request.checksums));
            pieces.add(replica.index(), &shard);
        }
        assert!(pieces.decode_chunk().unwrap() == data);
    }

    #[test]
    fn invalid_requests_are_refused() {
        let source = |position, offset| pb::CopySource { position, offset, length: 2, ..Default::default() };
        let coded = || pb::CopyRangeRequest { data_parts: 4, parity_parts: 2, ..request() };
        assert!(admit(request()).is_ok());
        for wrong in [
            pb::CopyRangeRequest { length: 0, ..request() },
            pb::CopyRangeRequest { length: u32::MAX, ..request() },
            pb::CopyRangeRequest { sources: vec![source(MIB as u32 - 1, 0)], ..request() },
            pb::CopyRangeRequest { sources: vec![source(0, u32::MAX)], ..request() },
            pb::CopyRangeRequest { sources: vec![source(0, 0); SOURCES_MAX + 1], ..request() },
            pb::CopyRangeRequest { targets: Vec::new(), ..request() },
            pb::CopyRangeRequest { targets: vec![target(0, false)], ..request() },
            pb::CopyRangeRequest { targets: vec![target(1, true)], ..request() },
            pb::CopyRangeRequest { targets: vec![target(7, true)], ..coded() },
            pb::CopyRangeRequest { targets: vec![target(1, true)], length: 5, ..coded() },
            coded(),
        ] {
            assert!(admit(wrong.clone()).is_err(), "{wrong:?}");
        }
    }
}
