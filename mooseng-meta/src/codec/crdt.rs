//! The encoding of a shared directory's path entries and version vectors (see `crate::crdt`), in rows and in rounds.
//! Equal values have equal bytes.

use bytes::Bytes;
use mooseng_types::FileKind;

use super::{CodecError, Reader, Writer};
use crate::crdt::{
    Actor, Attributes, Change, Dot, Entry, PathHash, PathKey, Register, Update, Version, VersionVector,
};

const FORMAT: u8 = 1;

impl Entry {
    /// Encodes the entry.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 96);
        w.path_entry(self);
        w.finish()
    }

    /// Decodes an entry, and checks its invariants.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        decode(bytes, Reader::path_entry)
    }
}

impl VersionVector {
    /// Encodes the vector.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 32);
        w.vector(self);
        w.finish()
    }

    /// Decodes a vector.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        decode(bytes, Reader::vector)
    }
}

fn decode<'a, T>(
    bytes: &'a [u8],
    read: impl FnOnce(&mut Reader<'a>) -> Result<T, CodecError>,
) -> Result<T, CodecError> {
    let (format, mut r) = Reader::new(bytes)?;
    if format != FORMAT {
        return Err(CodecError::Format(format));
    }
    let value = read(&mut r)?;
    r.finish(value)
}

impl Writer {
    pub(crate) fn dot(&mut self, dot: Dot) {
        self.cell(dot.actor.cell);
        self.var(dot.actor.epoch);
        self.var(dot.counter);
    }

    pub(crate) fn vector(&mut self, vector: &VersionVector) {
        self.list(vector.dots(), Self::dot);
    }

    pub(crate) fn path_key(&mut self, key: &PathKey) {
        self.bytes(&key.parent.0);
        self.name(&key.name);
    }

    pub(crate) fn path_entry(&mut self, entry: &Entry) {
        self.vector(&entry.seen);
        self.each(&entry.versions, |w, version| {
            w.dot(version.dot);
            w.ranked_dot(version.rank);
            w.dot(version.origin);
            w.u8(version.kind as u8);
            w.object(version.object);
            w.option(version.attributes.as_ref(), Self::register);
        });
        self.each(&entry.updates, |w, update| {
            w.register(&update.register);
            w.dot(update.made_on);
            w.option(update.origin, Self::dot);
        });
        self.option(entry.directory.as_ref(), Self::register);
    }

    fn ranked_dot(&mut self, change: Change) {
        self.time(change.stamp);
        self.dot(change.dot);
    }

    fn register(&mut self, Register { set_by, value }: &Register) {
        self.ranked_dot(*set_by);
        self.var(value.mode.into());
        self.var(value.uid.into());
        self.var(value.gid.into());
        self.time(value.mtime);
        self.bytes(&value.extended);
    }
}

impl Reader<'_> {
    pub(crate) fn dot(&mut self) -> Result<Dot, CodecError> {
        let dot = Dot { actor: Actor { cell: self.cell()?, epoch: self.var()? }, counter: self.var()? };
        if dot.counter == 0 { Err(CodecError::Value("dot")) } else { Ok(dot) }
    }

    pub(crate) fn vector(&mut self) -> Result<VersionVector, CodecError> {
        let dots = self.list(Self::dot)?;
        let is_sorted = dots.is_sorted_by(|one, next| one.actor < next.actor);
        if is_sorted { Ok(VersionVector(dots)) } else { Err(CodecError::Value("version vector")) }
    }

    pub(crate) fn path_key(&mut self) -> Result<PathKey, CodecError> {
        let parent = PathHash(self.slice()?.try_into().map_err(|_| CodecError::Value("path hash"))?);
        Ok(PathKey { parent, name: self.name()? })
    }

    pub(crate) fn path_entry(&mut self) -> Result<Entry, CodecError> {
        let entry = Entry {
            seen: self.vector()?,
            versions: self.list(|r| {
                Ok(Version {
                    dot: r.dot()?,
                    rank: r.ranked_dot()?,
                    origin: r.dot()?,
                    kind: r.kind()?,
                    object: r.object()?,
                    attributes: r.option(Self::register)?,
                })
            })?,
            updates: self.list(|r| {
                Ok(Update { register: r.register()?, made_on: r.dot()?, origin: r.option(Self::dot)? })
            })?,
            directory: self.option(Self::register)?,
        };
        if is_valid(&entry) { Ok(entry) } else { Err(CodecError::Value("path entry")) }
    }

    fn ranked_dot(&mut self) -> Result<Change, CodecError> {
        Ok(Change { stamp: self.time()?, dot: self.dot()? })
    }

    fn register(&mut self) -> Result<Register, CodecError> {
        let set_by = self.ranked_dot()?;
        let value = Attributes {
            mode: self.narrow()?,
            uid: self.narrow()?,
            gid: self.narrow()?,
            mtime: self.time()?,
            extended: Bytes::copy_from_slice(self.slice()?),
        };
        Ok(Register { set_by, value })
    }
}

/// Whether an entry is canonical and consistent: its versions have distinct dots, both lists are sorted, and `seen`
/// covers every change. A directory keeps its attributes in `entry.directory`, and any other version has its own.
fn is_valid(entry: &Entry) -> bool {
    let has_attributes = |version: &Version| match version.kind {
        FileKind::Directory => version.attributes.is_none() && entry.directory.is_some(),
        _ => version.attributes.is_some(),
    };
    let is_unique = |at: usize| entry.versions[..at].iter().all(|other| other.dot != entry.versions[at].dot);
    (1..entry.versions.len()).all(is_unique)
        && entry.versions.is_sorted_by(|one, next| one.order() < next.order())
        && entry.updates.is_sorted_by(|one, next| one.dot() < next.dot())
        && entry.versions.iter().all(|version| entry.seen.covers(version.dot) && has_attributes(version))
        && entry.updates.iter().all(|update| entry.seen.covers(update.dot()))
}
