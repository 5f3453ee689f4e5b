//! The operations that create, move and remove names.

use mooseng_meta::{ClusterCommand, Command, NameCommand, RenameMode, Replacement};
use mooseng_protocol::convert::{BadMessage, kind as kind_of, mode};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{FileKind, FileName, FormatVersion, FsError, SessionId};

use super::call::Call;
use super::operation::Change;
use crate::lease::{Creation, EntryChange};
use crate::service::action::{ChangeRequest, Context};
use crate::service::decoding::{inode, session_of};
use crate::service::screen::Screen;

impl Change for pb::CreateRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask_parent(&mut self.parent);
        Ok(())
    }

    /// Clients always send `umasked`, the bits that the umask has removed. Format versions without ACLs cannot log it,
    /// so it is dropped there.
    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let has_acls = call.supports(session_of(self.meta).cell(), FormatVersion::POSIX);
        create(pb::CreateRequest { umasked: if has_acls { self.umasked } else { 0 }, ..self })
    }
}

pub(super) fn create(request: pb::CreateRequest) -> Result<ChangeRequest, CallError> {
    let kind = kind_of(request.kind)?;
    let parent = inode(request.parent);
    let open = (request.open && kind == FileKind::File).then_some(request.open_number);
    let creation = Creation {
        session: session_of(request.meta),
        parent,
        open,
        wants_content: request.delegate && open.is_some(),
        is_late: false,
        wants_entries: request.delegate_names,
        wants_locks: request.delegate_locks,
    };
    let command = NameCommand::Create {
        parent,
        name: FileName::parse(&request.name)?,
        kind,
        mode: mode(request.mode)?,
        umasked: mode(request.umasked)?,
        uid: request.uid,
        gid: request.gid,
        rdev: request.rdev,
        target: request.target,
    };
    Ok(ChangeRequest::new(request.meta, command, Context::Creation(creation)))
}

impl Change for schema::CreateUnnamedRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.parent);
        // No quota refuses a prepaid file, so a client of an export may not create one.
        self.prepaid = false;
        Ok(())
    }

    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let parent = inode(self.parent);
        let creation = Creation {
            session: session_of(self.meta),
            parent,
            open: Some(self.open_number),
            wants_content: false,
            is_late: false,
            wants_entries: false,
            wants_locks: false,
        };
        let umasked = mode(self.umasked)?;
        let mode = mode(self.mode)?;
        let uid = self.uid;
        let gid = self.gid;
        let command =
            if self.prepaid && self.linkable && call.supports(parent.cell(), FormatVersion::INTEGRITY) {
                NameCommand::CreatePrepaid { parent, mode, umasked, uid, gid }
            } else {
                NameCommand::CreateUnnamed { parent, mode, umasked, uid, gid, is_linkable: self.linkable }
            };
        Ok(ChangeRequest::new(self.meta, command, Context::Creation(creation)))
    }
}

impl Change for pb::LinkRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        screen.mask(&mut self.new_parent);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let new_parent = inode(self.new_parent);
        let new_name = FileName::parse(&self.new_name)?;
        let command = NameCommand::Link { inode: inode(self.inode), new_parent, new_name };
        Ok(ChangeRequest::new(self.meta, command, Context::Linked(new_parent)))
    }
}

impl Change for pb::ReplaceRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        for inode in self.inode.iter_mut().chain([&mut self.parent]) {
            screen.mask(inode);
        }
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let parent = inode(self.parent);
        let name = FileName::parse(&self.name)?;
        let expected = self.expected_inode.map(|number| (inode(number), self.expected_version));
        let new = self.inode.map(|number| (inode(number), self.xattr, self.value));
        let command = NameCommand::Replace(Box::new(Replacement { parent, name, expected, new }));
        let names = EntryChange { directories: [parent; 2], delegate_to: None };
        Ok(ChangeRequest {
            remover: self.remover,
            ..ChangeRequest::new(self.meta, command, Context::EntryChange(names))
        })
    }
}

impl Change for pb::UnlinkRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask_parent(&mut self.parent);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let parent = inode(self.parent);
        let name = FileName::parse(&self.name)?;
        let names = EntryChange {
            directories: [parent; 2],
            delegate_to: delegation_requester(self.meta, self.delegate_names),
        };
        Ok(ChangeRequest {
            remover: self.remover,
            ..ChangeRequest::new(self.meta, NameCommand::Unlink { parent, name }, Context::EntryChange(names))
        })
    }
}

impl Change for pb::RmdirRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask_parent(&mut self.parent);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let parent = inode(self.parent);
        let name = FileName::parse(&self.name)?;
        let names = EntryChange {
            directories: [parent; 2],
            delegate_to: delegation_requester(self.meta, self.delegate_names),
        };
        Ok(ChangeRequest {
            remover: self.remover,
            ..ChangeRequest::new(self.meta, NameCommand::Rmdir { parent, name }, Context::EntryChange(names))
        })
    }
}

impl Change for pb::RenameRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask_parent(&mut self.parent);
        screen.mask_parent(&mut self.new_parent);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let mode = match (self.no_replace, self.exchange) {
            (false, false) => RenameMode::Replace,
            (true, false) => RenameMode::NoReplace,
            (false, true) => RenameMode::Exchange,
            (true, true) => return Err(FsError::Invalid.into()),
        };
        let parent = inode(self.parent);
        let new_parent = inode(self.new_parent);
        let command = NameCommand::Rename {
            parent,
            name: FileName::parse(&self.name)?,
            new_parent,
            new_name: FileName::parse(&self.new_name)?,
            mode,
        };
        let delegate_to = delegation_requester(self.meta, self.delegate_names);
        let names = EntryChange { directories: [parent, new_parent], delegate_to };
        Ok(ChangeRequest {
            remover: self.remover,
            ..ChangeRequest::new(self.meta, command, Context::EntryChange(names))
        })
    }
}

impl Change for pb::WhiteoutRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        match self.rename.as_mut() {
            Some(rename) => rename.confine(screen),
            None => Ok(()),
        }
    }

    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let rename = self.rename.ok_or(BadMessage { field: "rename" })?;
        let plain = pb::RenameRequest { meta: self.meta, ..rename }.command(call)?;
        match plain.command {
            Command::Name(NameCommand::Rename { parent, name, new_parent, new_name, mode })
                if mode != RenameMode::Exchange =>
            {
                let no_replace = mode == RenameMode::NoReplace;
                let uid = self.uid;
                let gid = self.gid;
                let command =
                    NameCommand::Whiteout { parent, name, new_parent, new_name, no_replace, uid, gid };
                Ok(ChangeRequest { command: command.into(), ..plain })
            }
            _ => Err(FsError::Invalid.into()),
        }
    }
}

impl Change for pb::ReserveInodesRequest {
    const SINCE: FormatVersion = FormatVersion::DELEGATED_OPS;
    const FEATURE: Option<&str> = Some("reserved inode numbers");

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        Ok(ChangeRequest::new(self.meta, ClusterCommand::ReserveInodes, Context::Reserved))
    }
}

/// Returns the session, if it requests a directory delegation.
fn delegation_requester(meta: Option<pb::RequestMeta>, delegate_names: bool) -> Option<SessionId> {
    delegate_names.then(|| session_of(meta))
}
