//! Commands on exports.

use mooseng_types::{Export, ExportId, FsError};

use super::{ClusterCommand, Command, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::export_table;
use crate::reply::Reply;
use crate::tables::Tables;

/// A change to the exports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExportCommand {
    /// Creates an export if its id is [`ExportId::NEW`]. Otherwise replaces the options of the export with this id and
    /// generation.
    Put(Box<Export>),
    /// Removes an export.
    Remove(ExportId),
}

impl From<ExportCommand> for Command {
    fn from(command: ExportCommand) -> Self {
        ClusterCommand::Export(command).into()
    }
}

impl ExportCommand {
    pub(super) fn run(&self, t: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Put(export) => export_table::put(t, export),
            Self::Remove(id) => export_table::remove(t, *id),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Put(export) => {
                w.u8(tag::PUT_EXPORT);
                w.export(export);
            }
            Self::Remove(id) => {
                w.u8(tag::REMOVE_EXPORT);
                w.var(id.raw().into());
            }
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        match tag {
            tag::PUT_EXPORT => Ok(Self::Put(Box::new(r.export()?))),
            tag::REMOVE_EXPORT => Ok(Self::Remove(ExportId::from_raw(r.narrow()?))),
            _ => Err(CodecError::Value("command")),
        }
    }
}
