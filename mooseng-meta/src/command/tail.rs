//! The commands that must wait until a file's open tail is closed, even if they come from its writer.
//!
//! While a file has an *open tail*, only the copies of its last chunk record its length, so the length in its inode may
//! be too short (docs/design/synced-appends.md).
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use mooseng_types::InodeId;

use super::exempt::exempt_commands;
use super::{AttrCommand, ClassCommand, Command, ContentCommand, NameCommand, TrashCommand};
use crate::tables::Tables;

impl Command {
    /// Returns a file with an open tail on whose length the command depends. A command that wraps other changes, such
    /// as a batch, returns `None`: each of those changes is checked when it runs.
    pub(crate) fn awaited_tail(&self, tables: &Tables) -> Option<InodeId> {
        let is_open = |inode: &InodeId| tables.tails.contains_key(inode);
        let file = match self {
            Self::Attr(AttrCommand::SetAttr { inode, change, .. }) => change.size.map(|_| *inode),
            Self::Content(command) => match command {
                ContentCommand::GrantWrite { inode, index, .. }
                | ContentCommand::GrantParts { inode, index, .. } => {
                    let tail_chunk = tables.chunk(tables.tails.get(inode)?.chunk)?;
                    (tail_chunk.index == *index).then_some(*inode)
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
