//! Runs a client's command in a shared cell, which is one member of a shared directory. The restrictions of shared
//! directories are checked first. A journal then *captures* what the command changes, and those changes are recorded in
//! the map of paths that the members exchange.
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use mooseng_types::{FsError, TimeNs};

use super::exempt::exempt_commands;
use super::{AttrCommand, ClassCommand, Command, ContentCommand, NameCommand, RenameMode, TrashCommand};
use crate::journal::Journal;
use crate::op::shared::{self, limits};
use crate::reply::Reply;
use crate::tables::Tables;

impl Command {
    /// Executes the command in a shared cell.
    pub(super) fn run_captured(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        let journal = self.new_journal();
        // Nothing is captured here if the command needs no journal, or if it runs inside another command whose journal
        // is open already.
        if matches!(journal, Journal::Off) || !matches!(tables.journal, Journal::Off) {
            return self.dispatch(tables, stamp);
        }
        self.check_shared(tables)?;
        tables.journal = journal;
        let mut result = self.dispatch(tables, stamp);
        // Even a refused command may have created `lost+found`.
        let journal = std::mem::take(&mut tables.journal);
        shared::record(tables, journal);

        let attr = match &mut result {
            Ok(Reply::Grant(grant)) => {
                // The holder overwrites committed bytes in place and may never commit, so the grant itself counts as an
                // edit.
                if tables.chunk(grant.chunk).is_some_and(|row| !row.is_uncommitted()) {
                    shared::record_edit(tables, grant.attr.inode);
                }
                &mut grant.attr
            }
            Ok(Reply::Attr(attr)) => attr,
            Ok(_) | Err(_) => return result,
        };
        if attr.nlink == 0 {
            // Recording an edit may have given an unlinked file a name again, after the reply was built.
            attr.nlink = tables.inode(attr.inode).map_or(0, |row| row.nlink);
        }
        result
    }

    fn new_journal(&self) -> Journal {
        match self {
            Self::Name(_) | Self::Trash(TrashCommand::Restore { .. }) => Journal::Names(Vec::new()),
            Self::Own(delegated) => delegated.change().new_journal(),
            Self::Attr(AttrCommand::SetAccessTime { .. })
            | Self::Content(ContentCommand::ReleaseLease { .. }) => Journal::Off,
            Self::Attr(_) | Self::Content(_) | Self::Class(ClassCommand::Set { .. }) => {
                Journal::Objects(Vec::new())
            }
            // The changes inside these are captured when they run.
            Self::Batch(_) | Self::Late(_) | Self::Lock(_) => Journal::Off,
            exempt_commands!() => Journal::Off,
        }
    }

    fn check_shared(&self, tables: &Tables) -> Result<(), FsError> {
        match self {
            Self::Own(delegated) => delegated.change().check_shared(tables),
            Self::Name(NameCommand::RemoveAs { change, .. }) => {
                Self::Name(*change.clone()).check_shared(tables)
            }
            Self::Name(NameCommand::Replace(replacement)) => {
                replacement.steps().try_for_each(|step| step.check_shared(tables))
            }
            Self::Name(NameCommand::Create { name, .. })
            | Self::Trash(TrashCommand::Restore { name, .. }) => limits::check_name(name),
            Self::Name(NameCommand::Link { inode, new_name, .. }) => {
                limits::check_link(tables, *inode)?;
                limits::check_name(new_name)
            }
            Self::Name(NameCommand::Rename { parent, name, new_parent, new_name, mode }) => {
                let old = (*parent, name);
                let new = (*new_parent, new_name);
                if *mode == RenameMode::Replace && limits::replaces_file(tables, old, new) {
                    return Ok(());
                }
                limits::check_move(tables, old, new)?;
                if *mode == RenameMode::Exchange { limits::check_move(tables, new, old) } else { Ok(()) }
            }
            Self::Name(NameCommand::Whiteout { parent, name, new_parent, new_name, .. }) => {
                limits::check_name(name)?;
                limits::check_move(tables, (*parent, name), (*new_parent, new_name))
            }
            Self::Attr(AttrCommand::SetXattr { inode, name, value, .. }) => {
                limits::check_xattr(tables, *inode, name, value)
            }
            Self::Attr(AttrCommand::SetAcl { value, .. }) => limits::check_acl(value),
            // The changes inside these are checked when they run.
            Self::Batch(_) | Self::Late(_) | Self::Lock(_) => Ok(()),
            Self::Name(
                NameCommand::Unlink { .. }
                | NameCommand::Rmdir { .. }
                | NameCommand::CreateUnnamed { .. }
                | NameCommand::CreatePrepaid { .. }
                | NameCommand::Resolve(_),
            )
            | Self::Attr(
                AttrCommand::SetAttr { .. }
                | AttrCommand::RemoveXattr { .. }
                | AttrCommand::SetAccessTime { .. }
                | AttrCommand::SetFlags { .. },
            )
            | Self::Content(
                ContentCommand::GrantWrite { .. }
                | ContentCommand::GrantParts { .. }
                | ContentCommand::JoinChain { .. }
                | ContentCommand::CommitWrite { .. }
                | ContentCommand::CommitPacked { .. }
                | ContentCommand::WriteInline { .. }
                | ContentCommand::ReleaseLease { .. }
                | ContentCommand::Fallocate(_)
                | ContentCommand::Share(_),
            )
            | Self::Class(ClassCommand::Set { .. })
            | exempt_commands!() => Ok(()),
        }
    }
}
