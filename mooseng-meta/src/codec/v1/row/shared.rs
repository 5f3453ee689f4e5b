//! Encoding of the rows of a shared directory.

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::crdt::{Attributes, PathKey, VersionVector};
use crate::shared::{Displaced, Move, PathRow, PlacedVersion, SharedCounts};

impl PathRow {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.path_entry(&self.entry);
        w.option(self.directory, Writer::inode);
        w.each(&self.files, |w, file| {
            w.dot(file.dot);
            w.inode(file.inode);
            w.option(file.conflict_name.as_ref(), Writer::name);
        });
        w.finish()
    }
}

impl RowValue for PathRow {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            entry: r.path_entry()?,
            directory: r.option(Reader::inode)?,
            files: r.list(|r| {
                Ok(PlacedVersion { dot: r.dot()?, inode: r.inode()?, conflict_name: r.option(Reader::name)? })
            })?,
        };
        r.finish(row)
    }
}

impl PathKey {
    pub(crate) fn encode_row(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 20 + self.name.as_bytes().len());
        w.path_key(self);
        w.finish()
    }
}

impl RowValue for PathKey {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let key = r.path_key()?;
        r.finish(key)
    }
}

impl RowValue for VersionVector {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::decode(bytes)
    }
}

impl SharedCounts {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 8);
        w.var(self.conflicts);
        w.var(self.tombstones);
        w.finish()
    }
}

impl RowValue for SharedCounts {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let counts = Self { conflicts: r.var()?, tombstones: r.var()? };
        r.finish(counts)
    }
}

impl Move {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 12 + self.resume.len());
        w.option(self.below, Writer::inode);
        w.bytes(&self.resume);
        w.finish()
    }
}

impl RowValue for Move {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self { below: r.option(Reader::inode)?, resume: r.bytes()? };
        r.finish(row)
    }
}

impl Displaced {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 128);
        w.each(&self.directories, |w, (name, attributes)| {
            w.name(name);
            for number in [attributes.mode.into(), attributes.uid, attributes.gid] {
                w.var(number.into());
            }
            w.time(attributes.mtime);
            w.bytes(&attributes.extended);
        });
        w.name(&self.name);
        w.finish()
    }
}

impl RowValue for Displaced {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let directories = r.list(|r| {
            let name = r.name()?;
            let mode = r.narrow()?;
            let uid = r.narrow()?;
            let gid = r.narrow()?;
            Ok((name, Attributes { mode, uid, gid, mtime: r.time()?, extended: r.bytes()? }))
        })?;
        let row = Self { directories, name: r.name()? };
        r.finish(row)
    }
}
