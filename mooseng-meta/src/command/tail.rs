//! The commands that must wait until a file's open tail is closed, even if they come from its writer.
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use mooseng_types::InodeId;

use super::exempt::exempt_commands;
use super::{AttrCommand, ClassCommand, Command, ContentCommand, NameCommand, TrashCommand};
use crate::tables::Tables;

impl Command {
    /// Returns a file with an open tail on whose length the command depends. Wrapped changes are checked when they run.
    pub(crate) fn awaited_tail(&self, tables: &Tables) -> Option<InodeId> {
        let is_open = |inode: &InodeId| tables.tails.contains_key(inode);
        let file = match self {
            Self::Attr(AttrCommand::SetAttr { inode, change, .. }) => change.size.map(|_| *inode),
            Self::Content(command) => match command {
                ContentCommand::GrantWrite { inode, index, .. }
                | ContentCommand::GrantParts { inode, index, .. } => {
                    (tables.chunk(tables.tails.get(inode)?.chunk)?.index == *index).then_some(*inode)
                }
                ContentCommand::JoinChain { inode, chunk, .. } => {
                    (tables.tails.get(inode)?.chunk == *chunk).then_some(*inode)
                }
                ContentCommand::Fallocate(fallocate) => Some(fallocate.inode),
                ContentCommand::Share(share) => [share.from.0, share.to.0].into_iter().find(is_open),
                ContentCommand::CommitWrite { .. }
                | ContentCommand::CommitPacked { .. }
                | ContentCommand::WriteInline { .. }
                | ContentCommand::ReleaseLease { .. } => None,
            },
            Self::Batch(_) | Self::Late(_) | Self::Own(_) | Self::Lock(_) => None,
            Self::Attr(
                AttrCommand::SetXattr { .. }
                | AttrCommand::RemoveXattr { .. }
                | AttrCommand::SetAcl { .. }
                | AttrCommand::SetAccessTime { .. }
                | AttrCommand::SetFlags { .. },
            )
            | Self::Name(
                NameCommand::Create { .. }
                | NameCommand::Link { .. }
                | NameCommand::Unlink { .. }
                | NameCommand::Rmdir { .. }
                | NameCommand::Rename { .. }
                | NameCommand::CreateUnnamed { .. }
                | NameCommand::CreatePrepaid { .. }
                | NameCommand::Whiteout { .. }
                | NameCommand::Resolve(_)
                | NameCommand::RemoveAs { .. }
                | NameCommand::Replace(_),
            )
            | Self::Class(ClassCommand::Set { .. })
            | Self::Trash(TrashCommand::Restore { .. })
            | exempt_commands!() => None,
        };
        file.filter(is_open)
    }
}
