//! Commands on the cell map, and the sealing of a cell.

use mooseng_types::{CellId, FileName, FsError, InodeId, TimeNs};

use super::tag;
use crate::cells::MirrorSettings;
use crate::codec::{CodecError, Reader, Writer};
use crate::members::MemberSite;
use crate::op::{cell, mirror_map, shared_map};
use crate::reply::Reply;
use crate::role::Role;
use crate::tables::Tables;

/// A step in the life of a cell. [`CellCommand::Seal`] goes into that cell's log, all others into the root cell's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CellCommand {
    /// Adds a junction with its first cell, and pins its path. The reply has the attributes of the directory, which is
    /// created with the owner and mode of its parent if it is missing.
    Create {
        /// Each name on the path, with the directory that holds it.
        path: Vec<(InodeId, FileName)>,
        /// The cell's region; empty for any.
        region: String,
        /// The node numbers of its voters, ascending.
        voters: Vec<u64>,
        /// Its id is higher than this one, which a group outside the map may use.
        after: CellId,
    },
    /// Like `Create`, for a shared directory with one cell in each of several regions.
    CreateShared {
        /// Each name on the path, with the directory that holds it.
        path: Vec<(InodeId, FileName)>,
        /// The members.
        sites: Vec<MemberSite>,
        /// How each pulls rounds.
        settings: MirrorSettings,
        /// Their ids are higher than this one.
        after: CellId,
    },
    /// Adds a cell to a junction: a mirror, or a member of a shared directory.
    AddMirror {
        /// The junction.
        junction: CellId,
        /// The cell's region, in which the junction has no cell.
        region: String,
        /// The node numbers of its voters, ascending.
        voters: Vec<u64>,
        /// How it pulls rounds.
        settings: MirrorSettings,
        /// Its id is higher than this one.
        after: CellId,
    },
    /// Changes how a cell pulls rounds.
    SetMirror {
        /// The cell.
        cell: CellId,
        /// Its new settings.
        settings: MirrorSettings,
    },
    /// Records a promotion that a cell has reported.
    SetPrimary {
        /// The role, which must be greater than that of the primary's junction.
        role: Role,
    },
    /// Links a cell that has its root directory into the namespace.
    Activate {
        /// The cell.
        cell: CellId,
    },
    /// Records the voters that a cell's leader has reported.
    SetVoters {
        /// The cell.
        cell: CellId,
        /// Their node numbers, ascending.
        voters: Vec<u64>,
    },
    /// Asks the leader of an active cell to seal it.
    BeginRemoval {
        /// The cell.
        cell: CellId,
    },
    /// Ends an attempt at removal that the cell has refused.
    CancelRemoval {
        /// The cell.
        cell: CellId,
        /// The attempt.
        attempt: u64,
    },
    /// Removes a cell from the map. With its last cell, a junction becomes an ordinary directory.
    Remove {
        /// The cell.
        cell: CellId,
        /// Refuses the removal if the cell has become active.
        only_if_creating: bool,
    },
    /// Answers an attempt at removal, once: an empty cell is sealed, any other stays as it is.
    Seal {
        /// The cell.
        cell: CellId,
        /// The attempt.
        attempt: u64,
    },
}

fn write_path(w: &mut Writer, path: &[(InodeId, FileName)]) {
    w.each(path, |w, (parent, name)| {
        w.inode(*parent);
        w.name(name);
    });
}

impl CellCommand {
    /// Calls `with` for each directory whose entries the command depends on, except those of [`Self::each_name`].
    pub(super) fn each_object(&self, with: &mut impl FnMut(InodeId)) {
        match self {
            Self::Create { path, .. } | Self::CreateShared { path, .. } => {
                for (parent, _) in path {
                    with(*parent);
                }
            }
            Self::Seal { cell, .. } => with(cell.root()),
            Self::AddMirror { .. }
            | Self::SetMirror { .. }
            | Self::SetPrimary { .. }
            | Self::Activate { .. }
            | Self::SetVoters { .. }
            | Self::BeginRemoval { .. }
            | Self::CancelRemoval { .. }
            | Self::Remove { .. } => {}
        }
    }

    /// Calls `with` for the entry that becomes a junction.
    pub(super) fn each_name(&self, with: &mut impl FnMut(InodeId, &FileName)) {
        if let Self::Create { path, .. } | Self::CreateShared { path, .. } = self
            && let Some((parent, name)) = path.last()
        {
            with(*parent, name);
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::Create { path, region, voters, after } => {
                cell::create(tables, stamp, path, region, voters, *after)
            }
            Self::AddMirror { junction, region, voters, settings, after } => {
                mirror_map::add(tables, *junction, region, voters, *settings, *after)
            }
            Self::CreateShared { path, sites, settings, after } => {
                shared_map::create(tables, stamp, path, sites, *settings, *after)
            }
            Self::SetMirror { cell, settings } => mirror_map::set(tables, *cell, *settings),
            Self::SetPrimary { role } => mirror_map::set_primary(tables, *role),
            Self::Activate { cell } => cell::activate(tables, stamp, *cell),
            Self::SetVoters { cell, voters } => cell::set_voters(tables, *cell, voters),
            Self::BeginRemoval { cell } => cell::begin_removal(tables, *cell),
            Self::CancelRemoval { cell, attempt } => cell::cancel_removal(tables, *cell, *attempt),
            Self::Remove { cell, only_if_creating } => cell::remove(tables, stamp, *cell, *only_if_creating),
            Self::Seal { cell, attempt } => cell::seal(tables, *cell, *attempt),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Create { path, region, voters, after } => {
                w.u8(tag::CREATE_CELL);
                write_path(w, path);
                w.bytes(region.as_bytes());
                w.list(voters, Writer::var);
                w.cell(*after);
            }
            Self::AddMirror { junction, region, voters, settings, after } => {
                w.u8(tag::ADD_MIRROR);
                w.cell(*junction);
                w.bytes(region.as_bytes());
                w.list(voters, Writer::var);
                w.mirror_settings(*settings);
                w.cell(*after);
            }
            Self::CreateShared { path, sites, settings, after } => {
                w.u8(tag::CREATE_SHARED);
                write_path(w, path);
                w.each(sites, |w, site| {
                    w.bytes(site.region.as_bytes());
                    w.list(&site.voters, Writer::var);
                });
                w.mirror_settings(*settings);
                w.cell(*after);
            }
            Self::SetMirror { cell, settings } => {
                w.u8(tag::SET_MIRROR);
                w.cell(*cell);
                w.mirror_settings(*settings);
            }
            Self::SetPrimary { role } => {
                w.u8(tag::SET_PRIMARY);
                w.role(*role);
            }
            Self::Activate { cell } => {
                w.u8(tag::ACTIVATE_CELL);
                w.cell(*cell);
            }
            Self::SetVoters { cell, voters } => {
                w.u8(tag::SET_CELL_VOTERS);
                w.cell(*cell);
                w.list(voters, Writer::var);
            }
            Self::BeginRemoval { cell } => {
                w.u8(tag::BEGIN_CELL_REMOVAL);
                w.cell(*cell);
            }
            Self::CancelRemoval { cell, attempt } => {
                w.u8(tag::CANCEL_CELL_REMOVAL);
                w.cell(*cell);
                w.var(*attempt);
            }
            Self::Remove { cell, only_if_creating } => {
                w.u8(tag::REMOVE_CELL);
                w.cell(*cell);
                w.u8((*only_if_creating).into());
            }
            Self::Seal { cell, attempt } => {
                w.u8(tag::SEAL_CELL);
                w.cell(*cell);
                w.var(*attempt);
            }
        }
    }

    /// Decodes the command with this tag.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::CREATE_CELL => Self::Create {
                path: r.list(|r| Ok((r.inode()?, r.name()?)))?,
                region: r.text()?,
                voters: r.list(Reader::var)?,
                after: r.cell()?,
            },
            tag::ADD_MIRROR => Self::AddMirror {
                junction: r.cell()?,
                region: r.text()?,
                voters: r.list(Reader::var)?,
                settings: r.mirror_settings()?,
                after: r.cell()?,
            },
            tag::CREATE_SHARED => Self::CreateShared {
                path: r.list(|r| Ok((r.inode()?, r.name()?)))?,
                sites: r.list(|r| Ok(MemberSite { region: r.text()?, voters: r.list(Reader::var)? }))?,
                settings: r.mirror_settings()?,
                after: r.cell()?,
            },
            tag::SET_MIRROR => Self::SetMirror { cell: r.cell()?, settings: r.mirror_settings()? },
            tag::SET_PRIMARY => Self::SetPrimary { role: r.role()? },
            tag::ACTIVATE_CELL => Self::Activate { cell: r.cell()? },
            tag::SET_CELL_VOTERS => Self::SetVoters { cell: r.cell()?, voters: r.list(Reader::var)? },
            tag::BEGIN_CELL_REMOVAL => Self::BeginRemoval { cell: r.cell()? },
            tag::CANCEL_CELL_REMOVAL => Self::CancelRemoval { cell: r.cell()?, attempt: r.var()? },
            tag::REMOVE_CELL => Self::Remove { cell: r.cell()?, only_if_creating: r.bool()? },
            tag::SEAL_CELL => Self::Seal { cell: r.cell()?, attempt: r.var()? },
            _ => return Err(CodecError::Value("command")),
        })
    }
}
