//! The commands that support confined sessions, and the running of those sessions' own commands.
//!
//! A confined session belongs to a client of an export, and may see and change only what that export permits.

use mooseng_types::{FileName, FsError, InodeId, SessionId, TimeNs};

use super::admission::Admission;
use super::{Command, NameCommand, TrashCommand, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::confinement::Confinement;
use crate::history::Action;
use crate::op::view::View;
use crate::op::{confine, places};
use crate::reply::Reply;
use crate::tables::Tables;

/// What the leader logs before it serves a request of a confined client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfineCommand {
    /// Sets the confinement under which a session's later commands run.
    Session {
        /// The session. The command has no effect if it has ended.
        session: SessionId,
        /// Its confinement. One of an earlier generation than the current one is ignored.
        confinement: Confinement,
    },
    /// Records the directory of objects whose inode rows do not name it, so that they can be found to be inside an
    /// export.
    RecordLinks {
        /// The directory.
        directory: InodeId,
        /// Its entries. Those that are gone or need no record are skipped.
        names: Vec<FileName>,
    },
}

impl ConfineCommand {
    pub(super) fn run(&self, tables: &mut Tables) -> Reply {
        match self {
            Self::Session { session, confinement } => confine::confine(tables, *session, *confinement),
            Self::RecordLinks { directory, names } => places::record(tables, *directory, names),
        }
        Reply::Done
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Session { session, confinement } => {
                w.u8(tag::CONFINE_SESSION);
                w.session(*session);
                confinement.write(w);
            }
            Self::RecordLinks { directory, names } => {
                w.u8(tag::RECORD_LINKS);
                w.inode(*directory);
                w.each(names, Writer::name);
            }
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        match tag {
            tag::CONFINE_SESSION => {
                Ok(Self::Session { session: r.session()?, confinement: Confinement::read(r)? })
            }
            tag::RECORD_LINKS => {
                Ok(Self::RecordLinks { directory: r.inode()?, names: r.list(Reader::name)? })
            }
            _ => Err(CodecError::Value("command")),
        }
    }
}

impl Command {
    /// Executes the command, within the confinement of the requesting session if it has one. Nothing changes if it returns
    /// `Err`, except that a squashed writer's file may have lost its privileges.
    pub(crate) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        // For the history, a new name is a creation unless the command is one of these.
        tables.note_command(match self {
            Self::Name(NameCommand::Link { .. }) => Some(Action::Link),
            Self::Trash(TrashCommand::Restore { .. }) => Some(Action::Restore),
            _ => None,
        });
        let Some((session, confinement)) = tables.context.confined else {
            return self.run_admitted(tables, stamp);
        };
        let Admission { before, replacement, is_skipped } =
            View::new(tables, confinement, Some(session)).admit(self)?;
        if is_skipped {
            return Ok(Reply::Done);
        }
        for command in before {
            command.run_admitted(tables, stamp)?;
        }
        replacement.as_ref().unwrap_or(self).run_admitted(tables, stamp)
    }
}
