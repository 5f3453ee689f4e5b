//! Encodings of the typed fields shared by entries, replies and rows.

use mooseng_types::{
    ByteRanges, CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion, FileKind, FileName, InodeId, ServerId,
    SessionId, TimeNs,
};

use super::{CodecError, Reader, Writer};

impl Writer {
    pub(crate) fn inode(&mut self, inode: InodeId) {
        self.var(inode.raw());
    }

    pub(crate) fn session(&mut self, session: SessionId) {
        self.var(session.raw());
    }

    pub(crate) fn chunk(&mut self, chunk: ChunkId) {
        self.var(chunk.raw());
    }

    pub(crate) fn server(&mut self, server: ServerId) {
        self.var(server.raw().into());
    }

    pub(crate) fn index(&mut self, index: ChunkIndex) {
        self.var(index.raw().into());
    }

    pub(crate) fn version(&mut self, version: ChunkVersion) {
        self.var(version.raw().into());
    }

    pub(crate) fn name(&mut self, name: &FileName) {
        self.bytes(name.as_bytes());
    }

    /// Writes 0 for `None`, or else the uid plus 1.
    pub(crate) fn user(&mut self, user: Option<u32>) {
        self.var(user.map_or(0, |uid| u64::from(uid) + 1));
    }

    pub(crate) fn time(&mut self, time: TimeNs) {
        self.i64(time.raw());
    }

    /// Writes the range count, then each range's gap from the previous one and its length.
    pub(crate) fn ranges(&mut self, ranges: &ByteRanges) {
        self.var(ranges.len() as u64);
        let mut end = 0;
        for range in ranges.iter() {
            self.var((range.start - end).into());
            self.var((range.end - range.start).into());
            end = range.end;
        }
    }
}

impl Reader<'_> {
    pub(crate) fn inode(&mut self) -> Result<InodeId, CodecError> {
        self.var().map(InodeId::from_raw)
    }

    pub(crate) fn session(&mut self) -> Result<SessionId, CodecError> {
        self.var().map(SessionId::from_raw)
    }

    pub(crate) fn chunk(&mut self) -> Result<ChunkId, CodecError> {
        self.var().map(ChunkId::from_raw)
    }

    pub(crate) fn server(&mut self) -> Result<ServerId, CodecError> {
        self.narrow().map(ServerId::from_raw)
    }

    pub(crate) fn index(&mut self) -> Result<ChunkIndex, CodecError> {
        self.narrow().map(ChunkIndex::from_raw)
    }

    pub(crate) fn version(&mut self) -> Result<ChunkVersion, CodecError> {
        self.narrow().map(ChunkVersion::from_raw)
    }

    pub(crate) fn name(&mut self) -> Result<FileName, CodecError> {
        FileName::parse(self.slice()?).map_err(|_| CodecError::Value("name"))
    }

    pub(crate) fn kind(&mut self) -> Result<FileKind, CodecError> {
        FileKind::from_raw(self.u8()?).ok_or(CodecError::Value("kind"))
    }

    /// Reads 0 as `None`, and any other number as the uid plus 1.
    pub(crate) fn user(&mut self) -> Result<Option<u32>, CodecError> {
        self.var()?.checked_sub(1).map(u32::try_from).transpose().map_err(|_| CodecError::Value("user"))
    }

    pub(crate) fn time(&mut self) -> Result<TimeNs, CodecError> {
        self.i64().map(TimeNs::from_raw)
    }

    /// Reads ranges, which must be non-adjacent and within a chunk.
    pub(crate) fn ranges(&mut self) -> Result<ByteRanges, CodecError> {
        let mut ranges = ByteRanges::new();
        let mut end = 0;
        for position in 0..self.var()? {
            let gap = self.narrow::<u32>()?;
            let length = self.narrow::<u32>()?;
            let start = u64::from(end) + u64::from(gap);
            if length == 0 || (position > 0 && gap == 0) || start + u64::from(length) > CHUNK_SIZE {
                return Err(CodecError::Value("range"));
            }
            end = start as u32 + length;
            ranges.insert(start as u32..end);
        }
        Ok(ranges)
    }
}
