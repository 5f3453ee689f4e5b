//! Encoding of live and dead chunk rows.

use mooseng_types::{ByteRanges, FormatVersion, ReplicaId, ServerId};

use super::pin::reader;
use super::{FORMAT, RowValue};
use crate::chunk::{ChunkRow, PatchBase, Tail};
use crate::codec::{CodecError, Reader, Writer};
use crate::layout::{Layout, Stripe};

/// The format of rows that distinguish shards from full copies.
const WITH_SHARDS: u8 = 2;
/// The format of a patch row.
const PATCH: u8 = 3;
/// The format of a row with holes.
const SPARSE: u8 = 4;

/// Layout tags. A tag is never reused.
mod tag {
    pub(super) const COPIES: u8 = 0;
    pub(super) const STRIPED: u8 = 1;
}

impl Tail {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 24);
        w.chunk(self.chunk);
        w.session(self.writer);
        w.var(self.opened);
        w.finish()
    }
}

impl RowValue for Tail {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = reader(bytes)?;
        let row = Self { chunk: r.chunk()?, writer: r.session()?, opened: r.var()? };
        r.finish(row)
    }
}

impl Writer {
    /// Writes a chunk layout in a row or command.
    pub(crate) fn layout(&mut self, layout: &Layout) {
        match layout {
            Layout::Copies(servers) => {
                self.u8(tag::COPIES);
                self.list(servers, Self::server);
            }
            Layout::Striped(stripe) => {
                self.u8(tag::STRIPED);
                self.u8(stripe.k());
                self.u8(stripe.m());
                self.list(stripe.servers(), Self::server);
            }
        }
    }
}

impl Reader<'_> {
    pub(crate) fn layout(&mut self) -> Result<Layout, CodecError> {
        match self.u8()? {
            tag::COPIES => self.list(Reader::server).map(Layout::Copies),
            tag::STRIPED => {
                let k = self.u8()?;
                let m = self.u8()?;
                let servers = self.list(Reader::server)?;
                Stripe::new(k, m, servers).map(Layout::Striped).ok_or(CodecError::Value("stripe"))
            }
            _ => Err(CodecError::Value("layout")),
        }
    }
}

impl ChunkRow {
    /// Encodes the row for a cluster at this format version. Format versions that predate layouts have only copies; a stripe still
    /// uses the later format, because the first cannot represent it. Only patches use the patch format.
    pub(crate) fn encode(&self, format_version: FormatVersion) -> Vec<u8> {
        // `plain` has the servers if the row uses the first format, which stores a list of servers instead of a layout.
        let plain = match &self.layout {
            _ if !self.holes.is_empty() => None,
            Layout::Copies(servers) if format_version < FormatVersion::IDENTITY && self.below.is_none() => {
                Some(servers)
            }
            Layout::Copies(_) | Layout::Striped(_) => None,
        };
        let format = match (plain, &self.below) {
            _ if !self.holes.is_empty() => SPARSE,
            (Some(_), _) => FORMAT,
            (None, None) => WITH_SHARDS,
            (None, Some(_)) => PATCH,
        };
        let mut w = Writer::new(format, 48);
        w.inode(self.inode);
        w.index(self.index);
        w.version(self.committed);
        w.version(self.granted);
        w.option(self.lease, Writer::session);
        match plain {
            Some(servers) => w.list(servers, Writer::server),
            None => w.layout(&self.layout),
        }
        w.var(self.valid_length.into());
        w.u8(self.differs.into());
        if format == SPARSE {
            w.ranges(&self.holes);
            w.u8(self.below.is_some().into());
        }
        if let Some(PatchBase { chunk, patched }) = &self.below {
            w.chunk(*chunk);
            w.ranges(patched);
        }
        w.finish()
    }
}

impl RowValue for ChunkRow {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        if !matches!(format, FORMAT | WITH_SHARDS | PATCH | SPARSE) {
            return Err(CodecError::Format(format));
        }
        let row = Self {
            inode: r.inode()?,
            index: r.index()?,
            committed: r.version()?,
            granted: r.version()?,
            lease: r.option(Reader::session)?,
            layout: match format {
                FORMAT => Layout::Copies(r.list(Reader::server)?),
                _ => r.layout()?,
            },
            valid_length: r.narrow()?,
            differs: r.bool()?,
            holes: if format == SPARSE { r.ranges()? } else { ByteRanges::new() },
            // A row in the sparse format has a flag for whether it is a patch.
            below: match format == PATCH || (format == SPARSE && r.bool()?) {
                true => Some(PatchBase { chunk: r.chunk()?, patched: r.ranges()? }),
                false => None,
            },
        };
        if format == SPARSE && row.holes.is_empty() {
            return Err(CodecError::Value("holes"));
        }
        r.finish(row)
    }
}

/// The remaining deletions of a dead chunk, as server and shard index. Index 0 is a full copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DeadChunk(pub(crate) Vec<(ServerId, u8)>);

impl DeadChunk {
    /// Encodes the row for a cluster at this format version. Format versions that predate shards have only full copies; a shard
    /// still uses the later format, because the first would record it as a copy.
    pub(crate) fn encode(&self, format_version: FormatVersion) -> Vec<u8> {
        let with_shards =
            format_version >= FormatVersion::IDENTITY || self.0.iter().any(|(_, index)| *index != 0);
        let mut w = Writer::new(if with_shards { WITH_SHARDS } else { FORMAT }, 16);
        w.list(&self.0, |w, (server, index)| {
            w.server(server);
            if with_shards {
                w.u8(index);
            }
        });
        w.finish()
    }
}

fn shard_index(r: &mut Reader<'_>) -> Result<u8, CodecError> {
    let index = r.u8()?;
    if index > ReplicaId::INDEX_MAX { Err(CodecError::Value("shard index")) } else { Ok(index) }
}

impl RowValue for DeadChunk {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        let servers = match format {
            FORMAT => r.list(|r| Ok((r.server()?, 0)))?,
            WITH_SHARDS => r.list(|r| Ok((r.server()?, shard_index(r)?)))?,
            other => return Err(CodecError::Format(other)),
        };
        r.finish(Self(servers))
    }
}
