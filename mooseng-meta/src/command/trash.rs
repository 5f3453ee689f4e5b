//! Commands on deleted objects in the trash.

use mooseng_types::{FileName, FsError, InodeId, TimeNs};

use super::{Command, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::Place;
use crate::op::trash;
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum number of objects purged by one command.
pub const PURGE_MAX: usize = 1024;

/// A trash command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TrashCommand {
    /// Restores a deleted object under a name.
    Restore {
        /// The object.
        inode: InodeId,
        /// The destination directory.
        parent: InodeId,
        /// The name, which must not exist.
        name: FileName,
    },
    /// Permanently deletes objects from the trash.
    Purge {
        /// At most [`PURGE_MAX`] objects; those not in the trash are skipped.
        inodes: Vec<InodeId>,
    },
}

impl From<TrashCommand> for Command {
    fn from(command: TrashCommand) -> Self {
        Self::Trash(command)
    }
}

impl TrashCommand {
    pub(super) fn check(&self) -> Result<(), FsError> {
        match self {
            Self::Purge { inodes } if inodes.len() > PURGE_MAX => Err(FsError::Invalid),
            Self::Purge { .. } | Self::Restore { .. } => Ok(()),
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        self.check()?;
        match self {
            Self::Restore { inode, parent, name } => {
                trash::restore(tables, stamp, *inode, Place { dir: *parent, name })
            }
            Self::Purge { inodes } => Ok(trash::purge(tables, inodes)),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Restore { inode, parent, name } => {
                w.u8(tag::RESTORE);
                w.inode(*inode);
                w.inode(*parent);
                w.name(name);
            }
            Self::Purge { inodes } => {
                w.u8(tag::PURGE);
                w.list(inodes, Writer::inode);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::RESTORE => Self::Restore { inode: r.inode()?, parent: r.inode()?, name: r.name()? },
            tag::PURGE => Self::Purge { inodes: r.list(Reader::inode)? },
            _ => return Ok(None),
        }))
    }
}
