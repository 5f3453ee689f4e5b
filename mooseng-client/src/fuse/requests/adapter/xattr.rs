//! Requests on extended attributes: stored ones, ACLs, and the virtual ones through which commands reach the daemon.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use fuser::{Errno, INodeNo, ReplyEmpty, ReplyXattr, Request};
use mooseng_types::{AclKind, CellId, InodeId};
use prost::Message as _;

use super::{Adapter, empty};
use crate::common::file_request::VALUE_MAX;
use crate::common::types::XattrMode;
use crate::fuse::cells::pinned;
use crate::fuse::convert::unlabelled;
use crate::fuse::requests::{control, file_requests};
use crate::fuse::serving::calls::{self, Call, Kind};
use crate::library::posix::Scope;
use crate::runtime::recording::Operation::{OnNames, OnValue, Plain};
use crate::{FileRequest, Result};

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
        let is_trace = name.as_bytes().starts_with(control::TRACE.as_bytes());
        if is_trace || name == control::STATUS || name == control::SYNC || name == control::UPGRADE {
            return self.reject(reply, Errno::EOPNOTSUPP);
        }
        let ids = self.0.ids(req);
        if let Some(request) = FileRequest::parse(name.as_bytes()) {
            return self.0.serve(
                self.on(req, OnValue("setxattr"), Kind::Change, ino),
                reply,
                [value],
                move |fs, call, [value]| {
                    empty(file_requests::apply(&fs.client, fs.id(ino), ids, &request, value), call);
                },
            );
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
            self.on(req, OnValue("setxattr"), Kind::Change, ino),
            reply,
            [name.as_bytes(), value],
            move |fs, call, [name, value]| {
                let set = fs.posix.set_xattr(ids, fs.id(ino), name, value, mode);
                empty(fs.stale_if_gone(ids.thread, set), call);
            },
        );
    }

    pub(super) fn get_xattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let ids = self.0.ids(req);
        if let Some(request) = FileRequest::parse(name.as_bytes()) {
            return self.0.serve(
                self.on(req, OnNames("getxattr"), Kind::Query, ino),
                reply,
                [],
                move |fs, call, []| {
                    xattr_bytes(file_requests::ask(&fs.client, fs.id(ino), ids, &request), size, call);
                },
            );
        }
        if let Some(cursor) = name.as_bytes().strip_prefix(control::TRACE.as_bytes()) {
            return self.trace(req, ino, cursor, size, reply);
        }
        if name == control::BACKUP {
            if !self.0.namespace.options().backup {
                return self.reject(reply, Errno::ENODATA);
            }
            let _guard = self.0.dispatcher.begin_request();
            // The attribute only marks a backup mount, and its value is empty.
            return if size == 0 { reply.size(0) } else { reply.data(&[]) };
        }
        if name == control::UPGRADE {
            let _guard = self.0.dispatcher.begin_request();
            return self.0.succession.upgrades.request(req, size, reply);
        }
        if name == control::SYNC {
            return self.sync(req, ino, size, reply);
        }
        if name == control::STATUS {
            let (request, cell) = self.control(req, Kind::Status, ino);
            return self.0.dispatch(request, reply, [], move |router, _, call, []| {
                xattr_bytes(Ok(router.status(cell)), size, call)
            });
        }
        self.0.query(
            self.on(req, OnNames("getxattr"), Kind::Query, ino),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let value = match AclKind::of_attribute(name) {
                    Some(kind) => fs.get_acl(fs.id(ino), kind),
                    None if fs.originals().shows_capabilities(name) => {
                        fs.originals().capabilities(fs.id(ino))
                    }
                    None => {
                        fs.posix.get_xattr(ids, fs.id(ino), name).map_err(|error| unlabelled(name, error))
                    }
                };
                xattr_bytes(fs.stale_if_gone(ids.thread, value), size, call);
            },
            |router, _, directory, [name]| pinned::xattr(directory, name, router.features().checks_acls),
            move |_, value, call| xattr_bytes(value, size, call),
        );
    }

    pub(super) fn list_xattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ids = self.0.ids(req);
        self.0.query(
            self.on(req, Plain("listxattr"), Kind::Query, ino),
            reply,
            [],
            move |fs, call, []| {
                let names = fs
                    .posix
                    .list_xattrs(ids, fs.id(ino))
                    .and_then(|names| fs.originals().with_capabilities(fs.id(ino), names));
                xattr_names(fs.stale_if_gone(ids.thread, names), size, call)
            },
            |router, _, directory, []| {
                let names = pinned::xattr_names(directory, router.features().checks_acls);
                names.map(Ok).or_else(|| pinned::unknown(directory))
            },
            move |_, names, call| xattr_names(names, size, call),
        );
    }

    pub(super) fn remove_xattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(kind) = AclKind::of_attribute(name.as_bytes()) {
            return self.set_acl(req, ino, kind, &[], reply);
        }
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, OnNames("removexattr"), Kind::Change, ino),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let removed = fs.posix.remove_xattr(ids, fs.id(ino), name);
                empty(fs.stale_if_gone(ids.thread, removed), call);
            },
        );
    }

    fn set_acl(&self, req: &Request, ino: INodeNo, kind: AclKind, value: &[u8], reply: ReplyEmpty) {
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, Plain("setacl"), Kind::Change, ino),
            reply,
            [value],
            move |fs, call, [value]| {
                let set = fs
                    .recheck()
                    .owner(ids, fs.id(ino), |_| true)
                    .and_then(|()| fs.set_acl(fs.id(ino), kind, value, ids));
                empty(fs.stale_if_gone(ids.thread, set), call);
            },
        );
    }

    /// Describes a control request, and returns the cell that it is limited to. Requests wait for abandoned changes
    /// of their objects. This one must not, so its object is the number before the cell's root, which no inode has.
    fn control(&self, req: &Request, kind: Kind, ino: INodeNo) -> (calls::Request, Option<CellId>) {
        let before_root = InodeId::from_raw(self.cell(ino).root().raw() - 1);
        let request =
            calls::Request { objects: [before_root; 2], ..self.on(req, Plain("control"), kind, ino) };
        (request, self.0.controlled_cell(self.0.current_root().inode(ino)))
    }

    /// Answers a request for a page of the trace. It never waits, and is not traced itself. Only the mount's root
    /// answers, because root in a container with a bind mount would otherwise see the names outside that.
    fn trace(&self, req: &Request, ino: INodeNo, cursor: &[u8], size: u32, reply: ReplyXattr) {
        let _guard = self.0.dispatcher.begin_request();
        // The cursor is the end of the attribute's name, and has the form `RECORDING.FROM`.
        let numbers = str::from_utf8(cursor).ok().and_then(|text| text.split_once('.'));
        match numbers.and_then(|(recording, from)| Some((recording.parse().ok()?, from.parse().ok()?))) {
            None => reply.error(Errno::ENODATA),
            Some(_) if ino != INodeNo::ROOT || !control::is_operator(req.uid()) => reply.error(Errno::EPERM),
            Some(_) if (size as usize) < VALUE_MAX => reply.error(Errno::ERANGE),
            Some((recording, from)) => reply.data(&self.0.trace.page(recording, from).encode_to_vec()),
        }
    }

    /// Syncs the mount or one cell. The value of the attribute is `SYNCED`, or the message of the error. A query of the
    /// size does not sync, and gets the longest length.
    fn sync(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        if size == 0 {
            return reply.size(control::VALUE_MAX as u32);
        }
        if (size as usize) < control::VALUE_MAX {
            return self.reject(reply, Errno::ERANGE);
        }
        let (request, cell) = self.control(req, Kind::Sync, ino);
        self.0.dispatch(request, reply, [], move |router, _, call, []| {
            match (router.sync(cell), call.take()) {
                (Ok(()), Some(reply)) => reply.data(control::SYNCED.as_bytes()),
                (Err(crate::ClientError::Interrupted), Some(reply)) => reply.error(Errno::EINTR),
                (Err(error), Some(reply)) => {
                    let message = error.to_string();
                    reply.data(&message.as_bytes()[..message.len().min(control::VALUE_MAX)]);
                }
                // The request was abandoned, so the error is kept for a later sync.
                (Err(error), None) => router.unreported.keep(cell.map_or(Scope::Mount, Scope::Cell), error),
                (Ok(()), None) => {}
            }
        });
    }
}

/// Replies with a list of names, as `listxattr(2)` specifies.
fn xattr_names(names: Result<Vec<Bytes>>, size: u32, call: &Call<'_, ReplyXattr>) {
    let joined =
        names.map(|names| names.iter().flat_map(|name| name.iter().copied().chain([0])).collect::<Vec<u8>>());
    xattr_bytes(joined, size, call);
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
