//! Minimal models of the shared objects: a name, a directory, a file's attributes and its content.

use std::collections::BTreeMap;

use mooseng_types::FsError;

use crate::linearizability::Object;

/// Stands for an inode whose creator never learned its number.
const UNKNOWN: u64 = 0;

/// Whether an observed inode can be the current one. If so, its number is known from then on.
fn inode_matches(current: u64, seen: u64) -> bool {
    current == seen || current == UNKNOWN
}

/// An operation on a shared name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameOp {
    /// Creates the name; fails if it exists.
    Create,
    /// Removes the name; fails if it does not exist.
    Unlink,
    /// Looks up the name.
    Lookup,
}

/// A shared name. Its state is the target inode. A reply is the observed inode (0 for a removal), or none for a
/// failure.
#[derive(Debug)]
pub struct Name;

impl Object for Name {
    type Op = NameOp;
    type Reply = Option<u64>;
    type State = Option<u64>;

    fn is_read_only(op: &NameOp) -> bool {
        *op == NameOp::Lookup
    }

    fn is_refusal(reply: &Option<u64>) -> bool {
        reply.is_none()
    }

    fn step(state: &Option<u64>, op: &NameOp, reply: Option<&Option<u64>>) -> Option<Option<u64>> {
        match (op, reply.copied(), *state) {
            (NameOp::Create, None, None) => Some(Some(UNKNOWN)),
            (NameOp::Create, Some(Some(inode)), None) => Some(Some(inode)),
            (NameOp::Create, Some(None), Some(_)) => Some(*state),
            (NameOp::Unlink, None | Some(Some(_)), Some(_))
            | (NameOp::Unlink | NameOp::Lookup, Some(None), None) => Some(None),
            (NameOp::Lookup, Some(Some(seen)), Some(inode)) if inode_matches(inode, seen) => Some(Some(seen)),
            _ => None,
        }
    }
}

/// An operation on the shared directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirOp {
    /// Creates a file; fails if the name exists.
    Create(&'static str),
    /// Removes a name.
    Unlink(&'static str),
    /// Renames an entry, replacing any existing target.
    Rename(&'static str, &'static str),
    /// Looks up a name.
    Lookup(&'static str),
    /// Lists all names in one reply.
    List,
}

/// A reply to an operation on the shared directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DirReply {
    /// A removal or rename succeeded.
    Done,
    /// The inode that was created or found.
    Inode(u64),
    /// All names and their inodes.
    Names(BTreeMap<String, u64>),
    /// The operation failed and changed nothing.
    Refused(FsError),
}

/// The shared directory. Its state maps names to inodes.
#[derive(Debug)]
pub struct Directory;

type Names = BTreeMap<String, u64>;

impl Object for Directory {
    type Op = DirOp;
    type Reply = DirReply;
    type State = Names;

    fn is_read_only(op: &DirOp) -> bool {
        matches!(op, DirOp::Lookup(_) | DirOp::List)
    }

    fn is_refusal(reply: &DirReply) -> bool {
        matches!(reply, DirReply::Refused(_))
    }

    fn step(state: &Names, op: &DirOp, reply: Option<&DirReply>) -> Option<Names> {
        use DirReply::{Done, Inode, Names as Listed, Refused};
        let mut after = state.clone();
        match (op, reply) {
            (DirOp::Create(name), None | Some(Inode(_))) => {
                let inode = if let Some(Inode(inode)) = reply { *inode } else { UNKNOWN };
                after.insert((*name).into(), inode).is_none().then_some(after)
            }
            (DirOp::Create(name), Some(Refused(FsError::Exists))) => {
                state.contains_key(*name).then_some(after)
            }
            (DirOp::Unlink(name), None | Some(Done)) => after.remove(*name).map(|_| after),
            (DirOp::Rename(from, to), None | Some(Done)) => {
                let inode = after.remove(*from)?;
                after.insert((*to).into(), inode);
                Some(after)
            }
            (
                DirOp::Unlink(name) | DirOp::Rename(name, _) | DirOp::Lookup(name),
                Some(Refused(FsError::NotFound)),
            ) => (!state.contains_key(*name)).then_some(after),
            (DirOp::Lookup(name), Some(Inode(seen))) => {
                let inode = after.get_mut(*name)?;
                inode_matches(*inode, *seen).then(|| *inode = *seen)?;
                Some(after)
            }
            (DirOp::List, Some(Listed(seen))) => {
                let same = state.len() == seen.len()
                    && state
                        .iter()
                        .zip(seen)
                        .all(|(current, seen)| current.0 == seen.0 && inode_matches(*current.1, *seen.1));
                same.then(|| seen.clone())
            }
            _ => None,
        }
    }
}

/// An operation on the shared file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileOp {
    /// Sets the permission bits.
    SetMode(u32),
    /// Truncates or extends the file; the master then sets the modification time.
    SetSize(u64),
    /// Sets the modification time, in nanoseconds since 1970.
    SetMtime(i64),
    /// Reads the attributes.
    Get,
}

/// The attributes that clients set. The time is absent if the master set it and no client has observed it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Attributes {
    /// Permission bits.
    pub mode: u32,
    /// The size in bytes.
    pub size: u64,
    /// The modification time, in nanoseconds since 1970.
    pub mtime: Option<i64>,
}

/// The initial mode of a shared file.
pub const FILE_MODE: u32 = 0o755;

impl Default for Attributes {
    fn default() -> Self {
        Self { mode: FILE_MODE, size: 0, mtime: None }
    }
}

/// The shared file. Each reply holds its post-operation attributes.
#[derive(Debug)]
pub struct File;

impl Object for File {
    type Op = FileOp;
    type Reply = Attributes;
    type State = Attributes;

    fn is_read_only(op: &FileOp) -> bool {
        *op == FileOp::Get
    }

    fn is_refusal(_: &Attributes) -> bool {
        false
    }

    fn step(state: &Attributes, op: &FileOp, reply: Option<&Attributes>) -> Option<Attributes> {
        let mut after = *state;
        match op {
            FileOp::SetMode(mode) => after.mode = *mode,
            FileOp::SetSize(size) => {
                after.size = *size;
                after.mtime = None;
            }
            FileOp::SetMtime(mtime) => after.mtime = Some(*mtime),
            FileOp::Get => {}
        }
        let Some(seen) = reply else { return (after != *state).then_some(after) };
        let same = (after.mode, after.size) == (seen.mode, seen.size)
            && (after.mtime.is_none() || after.mtime == seen.mtime);
        same.then_some(*seen)
    }
}

/// An operation on a value that is read and written as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegisterOp {
    /// Writes the value. The reply is the written value.
    Set(u64),
    /// Reads the value.
    Get,
}

/// A register, such as the content of a small file. It is initially 0.
#[derive(Debug)]
pub struct Register;

impl Object for Register {
    type Op = RegisterOp;
    type Reply = u64;
    type State = u64;

    fn is_read_only(op: &RegisterOp) -> bool {
        *op == RegisterOp::Get
    }

    fn is_refusal(_: &u64) -> bool {
        false
    }

    fn step(state: &u64, op: &RegisterOp, reply: Option<&u64>) -> Option<u64> {
        match op {
            RegisterOp::Set(value) => Some(*value),
            RegisterOp::Get => reply.is_none_or(|seen| seen == state).then_some(*state),
        }
    }
}

#[cfg(test)]
mod tests;
