//! Encoding of the records of a round, for messages, log entries and staged rows.

use bytes::Bytes;
use mooseng_types::{
    Acl, CHUNK_SIZE, CellId, FILE_SIZE_MAX, FileKind, FormatVersion, INLINE_MAX, InodeFlags, NAME_MAX,
    SYMLINK_MAX, XATTR_VALUE_MAX,
};

use super::v1::row::RowValue;
use super::v1::{FORMAT, open};
use super::{CodecError, Reader, Writer};
use crate::crdt::PathKey;
use crate::inode::InodeRow;
use crate::snapshot::{
    ContentTag, EntryRecord, Extent, ObjectId, ObjectRecord, RECORD_BYTES_MAX, Record, SnapshotId,
    TrashRecord,
};

const OBJECT: u8 = 1;
const XATTRS: u8 = 2;
const EXTENTS: u8 = 3;
const NAME: u8 = 4;
const GONE: u8 = 5;
const KNOWN: u8 = 6;
const ENTRY: u8 = 7;
const TRASHED: u8 = 8;

impl Record {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.record(self);
        w.finish()
    }

    /// Encodes the record for a subscriber. An oversized entry is truncated, so that its page fits into a message and the
    /// subscriber can [name it](crate::MetaState::oversized_path).
    #[must_use]
    pub fn encode_to_ship(&self) -> Vec<u8> {
        let mut bytes = self.encode();
        bytes.truncate(RECORD_BYTES_MAX + 1);
        bytes
    }

    /// Returns the key of an encoded entry that exceeds [`RECORD_BYTES_MAX`].
    pub(crate) fn oversized_key(bytes: &[u8]) -> Option<PathKey> {
        let mut r = open(bytes).ok()?;
        if bytes.len() <= RECORD_BYTES_MAX || r.u8().ok()? != ENTRY {
            return None;
        }
        r.object().ok()?;
        r.path_key().ok()
    }

    /// Decodes a record and checks its limits.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let record = r.record()?;
        r.finish(record)
    }

    /// Encodes a page of records.
    #[must_use]
    pub fn encode_all(records: &[Self]) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128 * records.len());
        w.each(records, Writer::record);
        w.finish()
    }

    /// Decodes the result of [`Record::encode_all`].
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<Self>, CodecError> {
        let mut r = open(bytes)?;
        let records = r.list(Reader::record)?;
        r.finish(records)
    }
}

impl RowValue for Record {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::decode(bytes)
    }
}

impl Writer {
    pub(crate) fn snapshot(&mut self, id: SnapshotId) {
        self.var(id.raw());
    }

    pub(crate) fn object(&mut self, object: ObjectId) {
        self.var(object.count());
    }

    pub(crate) fn content_tag(&mut self, tag: ContentTag) {
        self.chunk(tag.chunk);
        self.var(tag.change);
    }

    pub(crate) fn extent(&mut self, extent: &Extent) {
        self.index(extent.index);
        self.content_tag(extent.tag);
        self.var(extent.valid_length.into());
        self.ranges(&extent.holes);
    }

    pub(crate) fn record(&mut self, record: &Record) {
        self.u8(match record {
            Record::Object(_) => OBJECT,
            Record::Xattrs { .. } => XATTRS,
            Record::Extents { .. } => EXTENTS,
            Record::Name { .. } => NAME,
            Record::Gone { .. } => GONE,
            Record::Known(_) => KNOWN,
            Record::Entry(_) => ENTRY,
            Record::Trashed(_) => TRASHED,
        });
        self.object(record.object());
        match record {
            Record::Object(object) => {
                // A record names objects by their count, without a cell. An inode id of the root cell equals its count,
                // so the object is encoded as an inode row of that cell.
                self.bytes(&object.row(CellId::ROOT).encode(FormatVersion::CELLS));
                for part in [&object.inline, &object.target, &object.access_acl, &object.default_acl] {
                    self.option(part.as_deref(), Self::bytes);
                }
            }
            Record::Xattrs { xattrs, .. } => self.each(xattrs, |w, (name, value)| {
                w.bytes(name);
                w.bytes(value);
            }),
            Record::Extents { extents, .. } => self.each(extents, Self::extent),
            Record::Name { name, target, .. } => {
                self.name(name);
                self.option(*target, |w, (object, kind)| {
                    w.object(object);
                    w.u8(kind.raw());
                });
            }
            Record::Gone { .. } => {}
            Record::Trashed(trashed) => {
                self.object(trashed.parent);
                self.name(&trashed.name);
                self.time(trashed.deleted);
                self.time(trashed.end);
                self.var(trashed.left_s.into());
            }
            Record::Known(known) => self.vector(known),
            Record::Entry(entry) => {
                self.path_key(&entry.key);
                self.path_entry(&entry.entry);
                self.each(&entry.objects, |w, (dot, object)| {
                    w.dot(*dot);
                    w.object(*object);
                });
            }
        }
    }
}

fn require(holds: bool, what: &'static str) -> Result<(), CodecError> {
    if holds { Ok(()) } else { Err(CodecError::Value(what)) }
}

impl Reader<'_> {
    pub(crate) fn snapshot(&mut self) -> Result<SnapshotId, CodecError> {
        self.var().map(SnapshotId::from_raw)
    }

    pub(crate) fn object(&mut self) -> Result<ObjectId, CodecError> {
        ObjectId::new(self.var()?).ok_or(CodecError::Value("object"))
    }

    pub(crate) fn content_tag(&mut self) -> Result<ContentTag, CodecError> {
        Ok(ContentTag { chunk: self.chunk()?, change: self.var()? })
    }

    pub(crate) fn extent(&mut self) -> Result<Extent, CodecError> {
        let index = self.index()?;
        let tag = self.content_tag()?;
        let valid_length = self.narrow::<u32>()?;
        require(index.start() < FILE_SIZE_MAX && u64::from(valid_length) <= CHUNK_SIZE, "extent")?;
        Ok(Extent { index, tag, valid_length, holes: self.ranges()? })
    }

    pub(crate) fn record(&mut self) -> Result<Record, CodecError> {
        let unread_before = self.0.len();
        let kind = self.u8()?;
        let object = self.object()?;
        let record = match kind {
            OBJECT => Record::Object(Box::new(self.object_record(object)?)),
            XATTRS => Record::Xattrs { object, xattrs: self.list(Self::record_xattr)? },
            EXTENTS => Record::Extents { object, extents: self.list(Self::extent)? },
            NAME => Record::Name {
                parent: object,
                name: self.name()?,
                target: self.option(|r| Ok((r.object()?, r.kind()?)))?,
            },
            GONE => Record::Gone { object },
            TRASHED => Record::Trashed(Box::new(TrashRecord {
                object,
                parent: self.object()?,
                name: self.name()?,
                deleted: self.time()?,
                end: self.time()?,
                left_s: self.narrow()?,
            })),
            // These two kinds concern no single object, and always carry the id of the root.
            KNOWN if object == ObjectId::ROOT => Record::Known(self.vector()?),
            ENTRY if object == ObjectId::ROOT => Record::Entry(Box::new(EntryRecord {
                key: self.path_key()?,
                entry: self.path_entry()?,
                objects: self.list(|r| Ok((r.dot()?, r.object()?)))?,
            })),
            _ => return Err(CodecError::Value("record")),
        };
        require(unread_before - self.0.len() < RECORD_BYTES_MAX, "record size")?;
        Ok(record)
    }

    fn record_xattr(&mut self) -> Result<(Bytes, Bytes), CodecError> {
        let name = self.bytes()?;
        let value = self.bytes()?;
        require((1..=NAME_MAX).contains(&name.len()) && value.len() <= XATTR_VALUE_MAX, "attribute")?;
        Ok((name, value))
    }

    fn object_record(&mut self, object: ObjectId) -> Result<ObjectRecord, CodecError> {
        let row = InodeRow::decode(self.slice()?)?;
        require(row.size <= FILE_SIZE_MAX && row.parent.cell() == CellId::ROOT, "object")?;
        let record = ObjectRecord {
            inline: self.option(Self::bytes)?,
            target: self.option(Self::bytes)?,
            access_acl: self.option(Self::bytes)?,
            default_acl: self.option(Self::bytes)?,
            ..ObjectRecord::of(object, &row)
        };
        let fits = |data: &Bytes| row.is_file() && data.len() as u64 <= INLINE_MAX;
        require(record.inline.as_ref().is_none_or(fits), "inline data")?;
        require(record.target.is_some() == (row.kind == FileKind::Symlink), "target")?;
        require(record.target.as_ref().is_none_or(|target| target.len() <= SYMLINK_MAX), "target")?;
        for (acl, flag) in
            [(&record.access_acl, InodeFlags::ACCESS_ACL), (&record.default_acl, InodeFlags::DEFAULT_ACL)]
        {
            require(acl.is_some() == row.flags.has(flag), "ACL")?;
            require(acl.as_ref().is_none_or(|acl| Acl::parse(acl).is_ok()), "ACL")?;
        }
        Ok(record)
    }
}
