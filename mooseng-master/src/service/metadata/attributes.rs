//! The operations that change attributes, extended attributes and ACLs.

use mooseng_meta::{AttrCommand, CommandBatch, XattrMode};
use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{AclKind, FormatVersion, FsError, InodeFlags, SetAttr, TimeNs};

use super::call::Call;
use super::operation::Change;
use crate::service::action::{ChangeRequest, Context};
use crate::service::decoding::{at_most, inode, session};
use crate::service::screen::Screen;

impl Change for pb::SetAttrRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let change = SetAttr::try_from(&self)?;
        let context = change.size.map_or(Context::Attr, |size| Context::Resized(inode(self.inode), size));
        let session = self.meta.map(|meta| session(meta.session));
        let command = AttrCommand::SetAttr { inode: inode(self.inode), change, session };
        Ok(ChangeRequest::new(self.meta, command, context))
    }
}

impl Change for pb::SetXattrRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let mode = match (self.create, self.replace) {
            (false, false) => XattrMode::Any,
            (true, false) => XattrMode::Create,
            (false, true) => XattrMode::Replace,
            (true, true) => return Err(FsError::Invalid.into()),
        };
        let command =
            AttrCommand::SetXattr { inode: inode(self.inode), name: self.name, value: self.value, mode };
        Ok(ChangeRequest::new(self.meta, command, Context::Empty))
    }
}

impl Change for pb::RemoveXattrRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let command = AttrCommand::RemoveXattr { inode: inode(self.inode), name: self.name };
        Ok(ChangeRequest::new(self.meta, command, Context::Empty))
    }
}

impl Change for pb::SetAclRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let kind = if self.is_default { AclKind::Default } else { AclKind::Access };
        let value = self.value;
        let clears_set_gid = self.clear_set_gid;
        let command = AttrCommand::SetAcl { inode: inode(self.inode), kind, value, clears_set_gid };
        Ok(ChangeRequest::new(self.meta, command, Context::Attr))
    }
}

impl Change for pb::SetFlagsRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let flags = InodeFlags::NONE
            .with(InodeFlags::IMMUTABLE, self.immutable)
            .with(InodeFlags::APPEND, self.append_only);
        let command = AttrCommand::SetFlags { inode: inode(self.inode), flags };
        Ok(ChangeRequest::new(self.meta, command, Context::Attr))
    }
}

impl Change for pb::SetAccessTimesRequest {
    const SINCE: FormatVersion = FormatVersion::POSIX;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.accesses.len(), LARGE_BATCH_MAX, "accesses")?;
        for access in &mut self.accesses {
            screen.mask(&mut access.inode);
        }
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        at_most(self.accesses.len(), LARGE_BATCH_MAX, "accesses")?;
        let commands = self.accesses.iter().map(|access| {
            let [previous, atime] = [access.previous_ns, access.atime_ns].map(TimeNs::from_raw);
            AttrCommand::SetAccessTime { inode: inode(access.inode), previous, atime }.into()
        });
        Ok(ChangeRequest::new(self.meta, CommandBatch::new(commands.collect())?, Context::Empty))
    }
}
