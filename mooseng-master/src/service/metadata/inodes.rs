//! Requests for unnamed files, whiteouts and access times, converted into commands.

use mooseng_meta::{AttrCommand, Command, CommandBatch, NameCommand, RenameMode};
use mooseng_protocol::convert::{BadMessage, mode};
use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{FsError, TimeNs};

use super::changes::{ChangeRequest, inode, session_of};
use crate::lease::Creation;
use crate::service::dispatch::{Context, at_most};

impl TryFrom<pb::CreateUnnamedRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::CreateUnnamedRequest) -> Result<Self, CallError> {
        let parent = inode(it.parent);
        let creation = Creation {
            session: session_of(it.meta),
            parent,
            open: Some(it.open_number),
            wants_content: false,
            is_late: false,
            wants_entries: false,
            wants_locks: false,
        };
        let command = NameCommand::CreateUnnamed {
            parent,
            mode: mode(it.mode)?,
            umasked: mode(it.umasked)?,
            uid: it.uid,
            gid: it.gid,
            is_linkable: it.linkable,
        };
        Ok(Self::new(it.meta, command, Context::Creation(creation)))
    }
}

impl TryFrom<pb::WhiteoutRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::WhiteoutRequest) -> Result<Self, CallError> {
        let rename = it.rename.ok_or(BadMessage { field: "rename" })?;
        let plain = Self::try_from(pb::RenameRequest { meta: it.meta, ..rename })?;
        match plain.command {
            Command::Name(NameCommand::Rename { parent, name, new_parent, new_name, mode })
                if mode != RenameMode::Exchange =>
            {
                let (no_replace, uid, gid) = (mode == RenameMode::NoReplace, it.uid, it.gid);
                let command =
                    NameCommand::Whiteout { parent, name, new_parent, new_name, no_replace, uid, gid };
                Ok(Self { command: command.into(), ..plain })
            }
            _ => Err(FsError::Invalid.into()),
        }
    }
}

impl TryFrom<pb::SetAccessTimesRequest> for ChangeRequest {
    type Error = CallError;

    fn try_from(it: pb::SetAccessTimesRequest) -> Result<Self, CallError> {
        at_most(it.accesses.len(), LARGE_BATCH_MAX, "accesses")?;
        let commands = it.accesses.iter().map(|access| {
            let [previous, atime] = [access.previous_ns, access.atime_ns].map(TimeNs::from_raw);
            AttrCommand::SetAccessTime { inode: inode(access.inode), previous, atime }.into()
        });
        Ok(Self::new(it.meta, CommandBatch::new(commands.collect())?, Context::Empty))
    }
}
