//! Encoding of the rows of table `V`, which holds the snapshots of trees.

use bytes::Bytes;
use mooseng_types::ClassId;

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::sharing::{PendingCopy, Reference};
use crate::tree_snapshot::{
    Counters, Cover, Head, NewSnapshot, Origin, Retention, Schedule, SnapshotsDir, TreeImage, TreeSnapshot,
};

/// A value that has the same fields in a row, inside another value, and in a command.
pub(crate) trait Fields: Sized {
    fn write(&self, w: &mut Writer);

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError>;

    fn to_row(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 64);
        self.write(&mut w);
        w.finish().into()
    }
}

impl<T: Fields> RowValue for T {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let value = T::read(&mut r)?;
        r.finish(value)
    }
}

impl Fields for Origin {
    fn write(&self, w: &mut Writer) {
        match self {
            Self::Manual => w.u8(0),
            Self::Scheduled => w.u8(1),
            Self::Temporary => w.u8(2),
            Self::Backup(keep) => {
                w.u8(3);
                w.var((*keep).into());
            }
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match r.u8()? {
            0 => Self::Manual,
            1 => Self::Scheduled,
            2 => Self::Temporary,
            3 => Self::Backup(r.narrow()?),
            _ => return Err(CodecError::Value("origin")),
        })
    }
}

impl Fields for NewSnapshot {
    fn write(&self, w: &mut Writer) {
        w.inode(self.root);
        w.bytes(&self.path);
        w.name(&self.name);
        self.origin.write(w);
        w.var(self.token);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            root: r.inode()?,
            path: r.bytes()?,
            name: r.name()?,
            origin: Origin::read(r)?,
            token: r.var()?,
        })
    }
}

impl Fields for TreeSnapshot {
    fn write(&self, w: &mut Writer) {
        self.wanted.write(w);
        w.time(self.created);
        w.time(self.renewed);
        w.list(&self.pages, Writer::var);
        w.var(self.first_page);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            wanted: NewSnapshot::read(r)?,
            created: r.time()?,
            renewed: r.time()?,
            pages: r.list(Reader::var)?,
            first_page: r.var()?,
        })
    }
}

impl Fields for Schedule {
    fn write(&self, w: &mut Writer) {
        w.bytes(&self.path);
        w.var(self.every_s.into());
        for count in self.retention.0 {
            w.var(count.into());
        }
        w.time(self.since);
        w.u8(self.has_run.into());
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            path: r.slice()?.to_vec(),
            every_s: r.narrow()?,
            retention: Retention([r.narrow()?, r.narrow()?, r.narrow()?, r.narrow()?, r.narrow()?]),
            since: r.time()?,
            has_run: r.bool()?,
        })
    }
}

impl Fields for Counters {
    fn write(&self, w: &mut Writer) {
        for number in [self.last_snapshot, self.next_page, self.next_snapshots_dir] {
            w.var(number);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { last_snapshot: r.var()?, next_page: r.var()?, next_snapshots_dir: r.var()? })
    }
}

impl Fields for SnapshotsDir {
    fn write(&self, w: &mut Writer) {
        w.u8(self.inherits.into());
        w.inode(self.directory);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { inherits: r.bool()?, directory: r.inode()? })
    }
}

impl Fields for Cover {
    fn write(&self, w: &mut Writer) {
        w.var(self.0.len() as u64);
        for (root, last) in &self.0 {
            w.inode(*root);
            w.var(*last);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self(r.list(|r| Ok((r.inode()?, r.var()?)))?.into_iter().collect()))
    }
}

impl Fields for Head {
    fn write(&self, w: &mut Writer) {
        w.var(self.0.len() as u64);
        for (table, exists) in &self.0 {
            w.var(table << 1 | u64::from(*exists));
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self(r.list(|r| r.var().map(|number| (number >> 1, number & 1 == 1)))?))
    }
}

impl Fields for TreeImage {
    fn write(&self, w: &mut Writer) {
        self.cover.write(w);
        w.option(self.value.as_deref(), Writer::bytes);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { cover: Cover::read(r)?, value: r.option(Reader::bytes)? })
    }
}

impl Fields for Reference {
    fn write(&self, w: &mut Writer) {
        w.var(self.valid_length.into());
        w.ranges(&self.holes);
        w.var(self.class.raw().into());
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { valid_length: r.narrow()?, holes: r.ranges()?, class: ClassId::from_raw(r.narrow()?) })
    }
}

impl Fields for PendingCopy {
    fn write(&self, w: &mut Writer) {
        w.chunk(self.chunk);
        w.chunk(self.source.0);
        w.version(self.source.1);
        w.var(self.source.2.into());
        w.u8(self.merges.into());
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { chunk: r.chunk()?, source: (r.chunk()?, r.version()?, r.narrow()?), merges: r.bool()? })
    }
}
