//! Requests on extended attributes: stored ones, ACLs, and the virtual ones through which commands reach the daemon.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use fuser::{Errno, INodeNo, ReplyEmpty, ReplyXattr, Request};
use mooseng_types::AclKind;

use super::{Adapter, empty};
use crate::fuse::caller::Ids;
use crate::fuse::calls::{Call, Kind};
use crate::fuse::control;
use crate::fuse::convert::unlabelled;
use crate::fuse::unreported::Scope;
use crate::types::XattrMode;
use crate::{FileRequest, Result};

/// The object of a request that concerns the whole mount.
const MOUNT: INodeNo = INodeNo(0);

impl Adapter {
    pub(super) fn set_xattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        reply: ReplyEmpty,
    ) {
        if name == control::STATUS || name == control::SYNC {
            return self.reject(reply, Errno::EOPNOTSUPP);
        }
        if let Some(request) = FileRequest::parse(name.as_bytes()) {
            let uid = req.uid();
            return self.0.serve(self.on(req, Kind::Change, ino), reply, [], move |fs, call, []| {
                empty(fs.client.apply_to(fs.id(ino), uid, &request), call);
            });
        }
        if let Some(kind) = AclKind::of_attribute(name.as_bytes()) {
            return self.set_acl(req, ino, kind, value, reply);
        }
        let mode = match flags {
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return self.reject(reply, Errno::EINVAL),
        };
        self.0.serve(
            self.on(req, Kind::Change, ino),
            reply,
            [name.as_bytes(), value],
            move |fs, call, [name, value]| {
                empty(fs.client.setxattr(fs.id(ino), name, value, mode), call);
            },
        );
    }

    pub(super) fn get_xattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if let Some(kind) = AclKind::of_attribute(name.as_bytes()) {
            return self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
                xattr_bytes(fs.get_acl(fs.id(ino), kind), size, call);
            });
        }
        if let Some(request) = FileRequest::parse(name.as_bytes()) {
            let ids = Ids::of(req);
            return self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
                let caller = (ids.uid, || ids.credentials().groups);
                xattr_bytes(fs.client.ask_about(fs.id(ino), caller, &request), size, call);
            });
        }
        if name == control::SYNC {
            return self.sync_mount(req, size, reply);
        }
        if name == control::STATUS {
            let request = self.on(req, Kind::Query, MOUNT);
            return self
                .0
                .serve(request, reply, [], move |fs, call, []| xattr_bytes(Ok(fs.status()), size, call));
        }
        self.0.serve(self.on(req, Kind::Query, ino), reply, [name.as_bytes()], move |fs, call, [name]| {
            xattr_bytes(
                fs.client.getxattr(fs.id(ino), name).map_err(|error| unlabelled(name, error)),
                size,
                call,
            );
        });
    }

    pub(super) fn list_xattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ids = Ids::of(req);
        self.0.serve(self.on(req, Kind::Query, ino), reply, [], move |fs, call, []| {
            let names = fs.list_xattrs(fs.id(ino), ids).map(|names| {
                names.iter().flat_map(|name| name.iter().copied().chain([0])).collect::<Vec<u8>>()
            });
            xattr_bytes(names, size, call);
        });
    }

    pub(super) fn remove_xattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(kind) = AclKind::of_attribute(name.as_bytes()) {
            return self.set_acl(req, ino, kind, &[], reply);
        }
        self.0.serve(self.on(req, Kind::Change, ino), reply, [name.as_bytes()], move |fs, call, [name]| {
            empty(fs.client.removexattr(fs.id(ino), name), call);
        });
    }

    fn set_acl(&self, req: &Request, ino: INodeNo, kind: AclKind, value: &[u8], reply: ReplyEmpty) {
        let ids = Ids::of(req);
        self.0.serve(self.on(req, Kind::Change, ino), reply, [value], move |fs, call, [value]| {
            empty(fs.set_acl(fs.id(ino), kind, value, ids), call);
        });
    }

    fn sync_mount(&self, req: &Request, size: u32, reply: ReplyXattr) {
        if size == 0 {
            return reply.size(control::VALUE_MAX as u32);
        }
        if (size as usize) < control::VALUE_MAX {
            return self.reject(reply, Errno::ERANGE);
        }
        self.0.serve(self.on(req, Kind::Sync, MOUNT), reply, [], |fs, call, []| {
            match (fs.sync_mount(), call.take()) {
                (Ok(()), Some(reply)) => reply.data(control::SYNCED.as_bytes()),
                (Err(crate::ClientError::Interrupted), Some(reply)) => reply.error(Errno::EINTR),
                (Err(error), Some(reply)) => {
                    let message = error.to_string();
                    reply.data(&message.as_bytes()[..message.len().min(control::VALUE_MAX)]);
                }
                (Err(error), None) => fs.unreported.keep(Scope::Mount, error),
                (Ok(()), None) => {}
            }
        });
    }
}

/// Replies with an attribute's value, or with its length if `size` is 0, as `getxattr(2)` specifies.
fn xattr_bytes(result: Result<impl AsRef<[u8]>>, size: u32, call: &Call<'_, ReplyXattr>) {
    call.finish(result, |reply, bytes| {
        let length = u32::try_from(bytes.as_ref().len()).unwrap_or(u32::MAX);
        match size {
            0 => reply.size(length),
            size if size < length => reply.error(Errno::ERANGE),
            _ => reply.data(bytes.as_ref()),
        }
    });
}
