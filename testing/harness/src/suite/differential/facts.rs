//! What a step observed on one file system, in a form that can be compared with another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use rustix::io::Errno;

/// The property that a fact is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    /// The call's return value or errno.
    Result,
    /// The result of `SEEK_DATA` or `SEEK_HOLE`.
    Offset,
    /// The lock that `F_GETLK` reports.
    Lock,
    LockPid,
    Entries,
    Mode,
    Owner,
    Links,
    /// The first name that has the same inode.
    SameInode,
    Size,
    DirectorySize,
    /// `st_blocks` of a regular file on a fresh mount.
    Sectors,
    /// The same on the mount that has written it.
    DirtySectors,
    /// `st_blocks` of anything but a regular file.
    OtherSectors,
    Device,
    Atime,
    Mtime,
    /// Whether `ctime` has changed since the inode was last examined.
    Ctime,
    Btime,
    /// Whether the inode number and birth time are what they were for this file handle.
    Identity,
    Flags,
    /// The immutable and append-only bits of `stx_attributes`.
    StatxFlags,
    XattrNames,
    Xattrs,
    Target,
    Extents,
    Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// Only the other file system has this fact.
    Absent,
    Error(Errno),
    Number(u64),
    Text(String),
    Bytes(Vec<u8>),
}

impl Value {
    pub(super) fn text(text: impl Into<String>) -> Value {
        Value::Text(text.into())
    }

    pub(super) fn is(&self, text: &str) -> bool {
        matches!(self, Value::Text(own) if own == text)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Absent => write!(f, "nothing"),
            Value::Error(errno) => write!(f, "{errno}"),
            Value::Number(number) => write!(f, "{number}"),
            Value::Text(text) => write!(f, "{text}"),
            Value::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
        }
    }
}

/// The object, which is a path or empty for the call itself, and its property.
type Key = (String, Field);

#[derive(Debug, Default)]
pub(super) struct Facts {
    values: BTreeMap<Key, Value>,
    bounds: BTreeMap<Key, RangeInclusive<u64>>,
    /// The objects that were opened or read in a way that a mount cannot tell from a read, or cannot see.
    pub(super) cached_reads: BTreeSet<String>,
}

impl Facts {
    pub(super) fn add(&mut self, object: &str, field: Field, value: Value) {
        self.values.insert((object.to_owned(), field), value);
    }

    /// Adds a number that depends on the granularity of allocation, with the bounds that the model gives it.
    pub(super) fn add_bounded(
        &mut self,
        object: &str,
        field: Field,
        number: u64,
        bounds: RangeInclusive<u64>,
    ) {
        self.add(object, field, Value::Number(number));
        self.bounds.insert((object.to_owned(), field), bounds);
    }

    /// Returns the call's return value, if it succeeded.
    pub(super) fn returned(&self) -> Option<u64> {
        match self.values.get(&(String::new(), Field::Result)) {
            Some(Value::Number(number)) => Some(*number),
            _ => None,
        }
    }

    pub(super) fn has_failed_with(&self, errno: Errno) -> bool {
        self.values.get(&(String::new(), Field::Result)) == Some(&Value::Error(errno))
    }

    /// Returns how `found` differs from these facts, the call's result first.
    pub(super) fn compare(&self, found: &Facts) -> Vec<Difference> {
        let keys: BTreeSet<&Key> = self.values.keys().chain(found.values.keys()).collect();
        let value = |facts: &Facts, key: &Key| facts.values.get(key).cloned().unwrap_or(Value::Absent);
        let differing = keys.into_iter().filter(|key| self.values.get(*key) != found.values.get(*key));
        differing
            .map(|key| Difference {
                object: key.0.clone(),
                field: key.1,
                expected: value(self, key),
                found: value(found, key),
                bounds: self.bounds.get(key).cloned(),
                has_cached_reads: found.cached_reads.contains(&key.0),
            })
            .collect()
    }
}

/// One fact in which the mount differs from the local file system.
#[derive(Clone, Debug)]
pub(super) struct Difference {
    pub(super) object: String,
    pub(super) field: Field,
    pub(super) expected: Value,
    pub(super) found: Value,
    pub(super) bounds: Option<RangeInclusive<u64>>,
    /// Whether the object is in the mount's [`Facts::cached_reads`].
    pub(super) has_cached_reads: bool,
}

impl Difference {
    pub(super) fn is_within_bounds(&self) -> bool {
        matches!((&self.found, &self.bounds), (Value::Number(found), Some(bounds)) if bounds.contains(found))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Difference { object, field, expected, found, bounds, .. } = self;
        if !object.is_empty() {
            write!(f, "{object:?} ")?;
        }
        write!(f, "{field:?}: expected {expected}, found {found}")?;
        if let (Value::Bytes(expected), Value::Bytes(found)) = (expected, found) {
            let same = expected.iter().zip(found).take_while(|(one, other)| one == other).count();
            write!(f, "; byte {same} is {:?}, not {:?}", found.get(same), expected.get(same))?;
        }
        bounds.as_ref().map_or(Ok(()), |bounds| write!(f, "; {bounds:?} would be acceptable"))
    }
}
