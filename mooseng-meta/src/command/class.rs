//! Commands that define storage classes and assign them to objects.

use mooseng_types::goal::GOAL_LENGTH_MAX;
use mooseng_types::{
    CLASSES_MAX, ClassId, ClassName, DESCRIPTION_MAX, FormatVersion, FsError, InodeId, StorageClass, TimeNs,
};

use super::{Command, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::class;
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum number of objects assigned a class by one command.
pub const SET_CLASS_MAX: usize = 1024;

/// A storage class command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClassCommand {
    /// Creates a class.
    Create {
        /// The definition.
        class: Box<StorageClass>,
    },
    /// Redefines a class for all objects that use it.
    Change {
        /// The class.
        id: ClassId,
        /// The new definition.
        class: Box<StorageClass>,
    },
    /// Creates or redefines several classes: all of them, or none.
    Import {
        /// At most [`CLASSES_MAX`] definitions with distinct names.
        classes: Vec<StorageClass>,
        /// Whether an existing class may be redefined.
        replace: bool,
    },
    /// Removes an unused class.
    Remove {
        /// The class.
        id: ClassId,
    },
    /// Assigns a class to objects. New objects in a directory inherit its class; existing ones do not.
    Set {
        /// The class.
        id: ClassId,
        /// At most [`SET_CLASS_MAX`] objects; missing ones are skipped.
        inodes: Vec<InodeId>,
    },
}

impl From<ClassCommand> for Command {
    fn from(command: ClassCommand) -> Self {
        Self::Class(command)
    }
}

impl ClassCommand {
    pub(super) fn check(&self) -> Result<(), FsError> {
        let fits = match self {
            Self::Create { class } | Self::Change { class, .. } => class.description.len() <= DESCRIPTION_MAX,
            Self::Import { classes, .. } => {
                classes.len() <= CLASSES_MAX
                    && classes.iter().all(|class| class.description.len() <= DESCRIPTION_MAX)
            }
            Self::Set { inodes, .. } => inodes.len() <= SET_CLASS_MAX,
            Self::Remove { .. } => true,
        };
        if fits { Ok(()) } else { Err(FsError::Invalid) }
    }

    /// Returns the required format version.
    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::Import { .. } => FormatVersion::OPERATIONS,
            Self::Create { class } | Self::Change { class, .. } if class.names_regions() => {
                FormatVersion::REGIONS
            }
            Self::Create { class } | Self::Change { class, .. } if class.is_coded() => FormatVersion::CODES,
            Self::Create { class } | Self::Change { class, .. } if class.trash_retention_s > 0 => {
                FormatVersion::ADMINISTRATION
            }
            Self::Create { .. } | Self::Change { .. } | Self::Remove { .. } | Self::Set { .. } => {
                FormatVersion::CLASSES
            }
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        self.check()?;
        match self {
            Self::Create { class } => class::create(tables, class),
            Self::Change { id, class } => class::change(tables, *id, class),
            Self::Import { classes, replace } => class::import(tables, classes, *replace),
            Self::Remove { id } => class::remove(tables, *id),
            Self::Set { id, inodes } => class::set(tables, stamp, *id, inodes),
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::Create { class } | Self::Change { class, .. } => class.description.len(),
            // A name, a description and four goals.
            Self::Import { classes, .. } => {
                classes.len() * (ClassName::LENGTH_MAX + DESCRIPTION_MAX + 4 * GOAL_LENGTH_MAX)
            }
            Self::Set { inodes, .. } => inodes.len() * size_of::<InodeId>(),
            Self::Remove { .. } => 0,
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Create { class } => {
                w.u8(if class.trash_retention_s > 0 { tag::CREATE_KEEPING_CLASS } else { tag::CREATE_CLASS });
                w.class(class);
            }
            Self::Change { id, class } => {
                w.u8(if class.trash_retention_s > 0 { tag::CHANGE_KEEPING_CLASS } else { tag::CHANGE_CLASS });
                w.var(id.raw().into());
                w.class(class);
            }
            Self::Import { classes, replace } => {
                w.u8(tag::IMPORT_CLASSES);
                w.u8((*replace).into());
                w.each(classes, |w, class| {
                    w.u8((class.trash_retention_s > 0).into());
                    w.class(class);
                });
            }
            Self::Remove { id } => {
                w.u8(tag::REMOVE_CLASS);
                w.var(id.raw().into());
            }
            Self::Set { id, inodes } => {
                w.u8(tag::SET_CLASS);
                w.var(id.raw().into());
                w.list(inodes, Writer::inode);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        let id = |r: &mut Reader<'_>| r.narrow().map(ClassId::from_raw);
        Ok(Some(match tag {
            tag::CREATE_CLASS => Self::Create { class: Box::new(r.class()?) },
            tag::CREATE_KEEPING_CLASS => Self::Create { class: Box::new(r.class_with_retention()?) },
            tag::CHANGE_CLASS => Self::Change { id: id(r)?, class: Box::new(r.class()?) },
            tag::CHANGE_KEEPING_CLASS => {
                Self::Change { id: id(r)?, class: Box::new(r.class_with_retention()?) }
            }
            tag::IMPORT_CLASSES => Self::Import {
                replace: r.bool()?,
                classes: r.list(|r| if r.bool()? { r.class_with_retention() } else { r.class() })?,
            },
            tag::REMOVE_CLASS => Self::Remove { id: id(r)? },
            tag::SET_CLASS => Self::Set { id: id(r)?, inodes: r.list(Reader::inode)? },
            _ => return Ok(None),
        }))
    }
}
