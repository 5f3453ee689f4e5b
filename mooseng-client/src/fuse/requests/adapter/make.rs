//! What the handlers of `mknod`, `mkdir` and `symlink` share.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use fuser::{INodeNo, ReplyEntry, Request};
use mooseng_types::FileKind;

use super::Adapter;
use crate::common::types::NewNode;
use crate::fuse::convert::file_name;
use crate::fuse::serving::calls::Kind;
use crate::runtime::recording::Operation::OnNames;

fn name_of_call(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Directory => "mkdir",
        FileKind::Symlink => "symlink",
        _ => "mknod",
    }
}

impl Adapter {
    /// Makes a directory entry for a new object that is not opened.
    pub(super) fn make(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        node: NewNode,
        umask: fuser::Mode,
        reply: ReplyEntry,
    ) {
        let ids = self.0.ids(req);
        self.0.serve(
            self.on(req, OnNames(name_of_call(node.kind)), Kind::Change, parent),
            reply,
            [name.as_bytes()],
            move |fs, call, [name]| {
                let created = file_name(name)
                    .and_then(|name| fs.posix.make(ids, (fs.id(parent), &name), node, umask.bits()));
                fs.entry(parent, name, created, call);
            },
        );
    }
}
