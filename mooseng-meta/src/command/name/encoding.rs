//! The encoding of the commands on directory entries.

use super::NameCommand;
use crate::codec::{CodecError, Reader, Writer};
use crate::command::{Replacement, tag};
use crate::conflict::Resolution;
use crate::op::rename::RenameMode;

impl NameCommand {
    pub(in crate::command) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Create { parent, name, kind, mode, umasked, uid, gid, rdev, target } => {
                w.u8(if *umasked == 0 { tag::CREATE } else { tag::CREATE_UMASKED });
                w.inode(*parent);
                w.name(name);
                w.u8(kind.raw());
                numbers(w, [(*mode).into(), *uid, *gid, *rdev]);
                w.bytes(target);
                if *umasked != 0 {
                    w.var((*umasked).into());
                }
            }
            Self::Link { inode, new_parent, new_name } => {
                w.u8(tag::LINK);
                w.inode(*inode);
                w.inode(*new_parent);
                w.name(new_name);
            }
            Self::Unlink { parent, name } => {
                w.u8(tag::UNLINK);
                w.inode(*parent);
                w.name(name);
            }
            Self::Rmdir { parent, name } => {
                w.u8(tag::RMDIR);
                w.inode(*parent);
                w.name(name);
            }
            Self::Rename { parent, name, new_parent, new_name, mode } => {
                w.u8(tag::RENAME);
                w.inode(*parent);
                w.name(name);
                w.inode(*new_parent);
                w.name(new_name);
                w.u8(mode.raw());
            }
            Self::CreateUnnamed { parent, mode, umasked, uid, gid, is_linkable } => {
                w.u8(tag::CREATE_UNNAMED);
                w.inode(*parent);
                numbers(w, [(*mode).into(), (*umasked).into(), *uid, *gid]);
                w.u8((*is_linkable).into());
            }
            Self::CreatePrepaid { parent, mode, umasked, uid, gid } => {
                w.u8(tag::CREATE_PREPAID);
                w.inode(*parent);
                numbers(w, [(*mode).into(), (*umasked).into(), *uid, *gid]);
            }
            Self::Whiteout { parent, name, new_parent, new_name, no_replace, uid, gid } => {
                w.u8(tag::WHITEOUT);
                w.inode(*parent);
                w.name(name);
                w.inode(*new_parent);
                w.name(new_name);
                w.u8((*no_replace).into());
                w.var((*uid).into());
                w.var((*gid).into());
            }
            Self::Resolve(resolution) => {
                w.u8(tag::RESOLVE_CONFLICT);
                resolution.encode(w);
            }
            Self::Replace(replace) => replace.encode(w),
            Self::RemoveAs { uid, change } => {
                w.u8(tag::REMOVE_AS);
                w.var((*uid).into());
                change.encode(w);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(in crate::command) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::CREATE | tag::CREATE_UMASKED => Self::Create {
                parent: r.inode()?,
                name: r.name()?,
                kind: r.kind()?,
                mode: r.narrow()?,
                uid: r.narrow()?,
                gid: r.narrow()?,
                rdev: r.narrow()?,
                target: r.bytes()?,
                umasked: if tag == tag::CREATE { 0 } else { umasked(r)? },
            },
            tag::LINK => Self::Link { inode: r.inode()?, new_parent: r.inode()?, new_name: r.name()? },
            tag::UNLINK => Self::Unlink { parent: r.inode()?, name: r.name()? },
            tag::RMDIR => Self::Rmdir { parent: r.inode()?, name: r.name()? },
            tag::RENAME => Self::Rename {
                parent: r.inode()?,
                name: r.name()?,
                new_parent: r.inode()?,
                new_name: r.name()?,
                mode: RenameMode::from_raw(r.u8()?).ok_or(CodecError::Value("rename mode"))?,
            },
            tag::CREATE_UNNAMED => Self::CreateUnnamed {
                parent: r.inode()?,
                mode: r.narrow()?,
                umasked: r.narrow()?,
                uid: r.narrow()?,
                gid: r.narrow()?,
                is_linkable: r.bool()?,
            },
            tag::CREATE_PREPAID => Self::CreatePrepaid {
                parent: r.inode()?,
                mode: r.narrow()?,
                umasked: r.narrow()?,
                uid: r.narrow()?,
                gid: r.narrow()?,
            },
            tag::WHITEOUT => Self::Whiteout {
                parent: r.inode()?,
                name: r.name()?,
                new_parent: r.inode()?,
                new_name: r.name()?,
                no_replace: r.bool()?,
                uid: r.narrow()?,
                gid: r.narrow()?,
            },
            tag::RESOLVE_CONFLICT => Self::Resolve(Box::new(Resolution::decode(r)?)),
            tag::REPLACE => Self::Replace(Box::new(Replacement::decode(r)?)),
            tag::REMOVE_AS => Self::RemoveAs { uid: r.narrow()?, change: Box::new(removal(r)?) },
            _ => return Ok(None),
        }))
    }
}

fn removal(r: &mut Reader<'_>) -> Result<NameCommand, CodecError> {
    let change = match r.u8()? {
        tag @ (tag::UNLINK | tag::RMDIR | tag::RENAME | tag::WHITEOUT | tag::REPLACE) => {
            NameCommand::decode(tag, r)?
        }
        _ => None,
    };
    change.ok_or(CodecError::Value("removal"))
}

fn umasked(r: &mut Reader<'_>) -> Result<u16, CodecError> {
    Some(r.narrow()?).filter(|bits| *bits != 0).ok_or(CodecError::Value("umask"))
}

impl RenameMode {
    const fn raw(self) -> u8 {
        match self {
            Self::Replace => 0,
            Self::NoReplace => 1,
            Self::Exchange => 2,
        }
    }

    const fn from_raw(raw: u8) -> Option<Self> {
        match raw {
            0 => Some(Self::Replace),
            1 => Some(Self::NoReplace),
            2 => Some(Self::Exchange),
            _ => None,
        }
    }
}

fn numbers(w: &mut Writer, numbers: [u32; 4]) {
    for number in numbers {
        w.var(number.into());
    }
}
