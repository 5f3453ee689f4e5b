//! Commands by which a cell follows the root cell.

use mooseng_types::{ClassId, ClusterId, FsError, TimeNs};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::inheritance::{InheritedRow, RootDirectory, RootPosition};
use crate::members::NewMember;
use crate::op::{inherit, members};
use crate::reply::Reply;
use crate::role::Role;
use crate::settings::Settings;
use crate::tables::Tables;

/// A command that only cells other than the root cell accept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InheritCommand {
    /// Copies rows of the root cell, unless the cell has inherited from a later position.
    Rows {
        /// The position at which the rows were read.
        from: RootPosition,
        /// The rows that differ.
        rows: Vec<InheritedRow>,
    },
    /// Creates the root directory, once per cell.
    Bootstrap {
        /// The settings of the root cell.
        settings: Settings,
        /// The region that holds the cell's chunks; empty for any.
        region: String,
        /// The cell's slot in its junction, which selects its range of inode counts.
        slot: u8,
        /// The attributes of the root directory.
        directory: RootDirectory,
        /// For a mirror, the role that names its primary.
        mirror_of: Option<Role>,
        /// Set for a member of a shared directory.
        member: Option<NewMember>,
    },
}

impl InheritCommand {
    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::Rows { from, rows } => inherit::rows(tables, *from, rows),
            Self::Bootstrap { settings, region, slot, directory, mirror_of, member } => {
                let response =
                    inherit::bootstrap(tables, stamp, *settings, region, *slot, directory, *mirror_of)?;
                if let Some(new) = member {
                    members::join(tables, new);
                }
                Ok(response)
            }
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::Rows { rows, .. } => rows.iter().map(InheritedRow::size).sum(),
            Self::Bootstrap { directory, .. } => directory.access_acl.len() + directory.default_acl.len(),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Rows { from, rows } => {
                w.u8(tag::INHERIT_ROWS);
                w.var(from.epoch);
                w.var(from.index);
                w.each(rows, |w, row| {
                    w.bytes(&row.key);
                    w.option(row.value.as_deref(), Writer::bytes);
                });
            }
            Self::Bootstrap { settings, region, slot, directory, mirror_of, member } => {
                w.u8(tag::BOOTSTRAP_CELL);
                w.raw(&settings.cluster.bytes());
                w.u8(settings.copies);
                w.bytes(region.as_bytes());
                w.u8(*slot);
                w.var(directory.mode.into());
                w.var(directory.uid.into());
                w.var(directory.gid.into());
                w.var(directory.class.raw().into());
                w.bytes(&directory.access_acl);
                w.bytes(&directory.default_acl);
                w.option(*mirror_of, Writer::role);
                w.option(member.as_ref(), |w, new| {
                    w.list(&new.peers, Writer::cell);
                    w.u8(new.is_founder.into());
                });
            }
        }
    }

    /// Decodes the command with this tag, which is one of this family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        if tag == tag::INHERIT_ROWS {
            let from = RootPosition { epoch: r.var()?, index: r.var()? };
            let rows = r.list(|r| InheritedRow::parse(r.slice()?, r.option(Reader::slice)?))?;
            return Ok(Self::Rows { from, rows });
        }
        Ok(Self::Bootstrap {
            settings: Settings { cluster: ClusterId::from_bytes(r.array()?), copies: r.u8()? },
            region: r.text()?,
            slot: r.u8()?,
            directory: RootDirectory {
                mode: r.narrow()?,
                uid: r.narrow()?,
                gid: r.narrow()?,
                class: ClassId::from_raw(r.narrow()?),
                access_acl: r.slice()?.to_vec(),
                default_acl: r.slice()?.to_vec(),
            },
            mirror_of: r.option(Reader::role)?,
            member: r.option(|r| Ok(NewMember { peers: r.list(Reader::cell)?, is_founder: r.bool()? }))?,
        })
    }
}
