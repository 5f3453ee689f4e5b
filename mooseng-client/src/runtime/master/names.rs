//! The namespace: one typed function for each request.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::{convert, pb, schema};
use mooseng_types::{Attributes, FileKind, FileName, InodeId, SetAttr};

use super::MasterClient;
use crate::common::types::{DirEntry, DirPage, FsStats, NewNode, RenameMode, XattrMode};
use crate::pure::cache::{AttrReply, PostOpAttrs};
use crate::pure::writeback::{Needs, OpQueue};
use crate::runtime::messages;
use crate::runtime::messages::names::{
    attr_reply, create, delegates_directory, post_op, rename, rmdir, unlink,
};
use crate::{ClientError, Result};

fn bytes(name: &[u8]) -> Bytes {
    Bytes::copy_from_slice(name)
}

/// The requests about names, attributes and extended attributes.
#[derive(Clone, Copy)]
pub(crate) struct NamespaceRequests<'a> {
    pub(super) masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn namespace(&self) -> NamespaceRequests<'_> {
        NamespaceRequests { masters: self }
    }
}

impl NamespaceRequests<'_> {
    /// Looks up a name. Also returns whether the directory is leased, so that the masters will report changes to its
    /// entries.
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> Result<(AttrReply<Attributes>, bool)> {
        let outdated = self.masters.flush_ops_in(parent)?;
        let parent = parent.raw();
        let name = bytes(name.as_bytes());
        let content = self.masters.contents.lock().wanted() > 0;
        let request = |session| pb::LookupRequest { parent, name: name.clone(), session, content };
        let mut reply = self.masters.query_now("lookup", request)?;
        if outdated.contains(&attr_reply(&reply)?.attr.inode) {
            reply = self.masters.query("lookup", request)?;
        }
        self.keep_contents(reply.content.take())?;
        Ok((attr_reply(&reply)?, reply.parent_leased))
    }

    /// Prefetches the locations of small files, or their inline data.
    pub(crate) fn locate_files(&self, files: &[InodeId]) -> Result<()> {
        let request = |session| pb::LocateFilesRequest {
            session,
            inodes: files.iter().map(|file| file.raw()).collect(),
        };
        self.keep_contents(self.masters.query_now("locate files", request)?.contents)
    }

    fn keep_contents(&self, contents: impl IntoIterator<Item = pb::LocateReply>) -> Result<()> {
        for content in contents {
            self.masters.contents.lock().keep(
                messages::parse_locate(content)?,
                None,
                self.masters.clock.monotonic(),
            );
        }
        Ok(())
    }

    pub(crate) fn get_attr(&self, inode: InodeId) -> Result<AttrReply<Attributes>> {
        let reply = self.masters.query_about(inode, "getattr", |session| pb::GetAttrRequest {
            inode: inode.raw(),
            session,
            delegate: false,
        })?;
        Ok(attr_reply(&reply)?)
    }

    /// Gets attributes as a client that has no lease and no open file.
    pub(crate) fn get_attr_without_session(&self, inode: InodeId) -> Result<AttrReply<Attributes>> {
        let request = |_| pb::GetAttrRequest { inode: inode.raw(), session: 0, delegate: false };
        Ok(attr_reply(&self.masters.query_about(inode, "getattr", request)?)?)
    }

    /// Gets the attributes of a file or directory and requests a delegation for it. Does not flush delegated operations
    /// first.
    pub(crate) fn get_attr_delegated(&self, object: InodeId) -> Result<AttrReply<Attributes>> {
        let request = |session| pb::GetAttrRequest { inode: object.raw(), session, delegate: true };
        Ok(attr_reply(&self.masters.query_now("getattr", request)?)?)
    }

    pub(crate) fn set_attr(&self, inode: InodeId, change: SetAttr) -> Result<AttrReply<Attributes>> {
        let set = || self.masters.mutate("setattr", |meta| pb::SetAttrRequest::new(meta, inode, change));
        let reply = MasterClient::overtaking_unrelated_ops(Needs::Object(inode), set)?;
        Ok(attr_reply(&reply)?)
    }

    pub(crate) fn create(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        open: Option<u64>,
        umasked: u16,
    ) -> Result<(AttrReply<Attributes>, Option<PostOpAttrs<Attributes>>)> {
        let wants_delegation = self.masters.op_queue.is_on();
        let request = create(parent, name, node, open, wants_delegation);
        let request = pb::CreateRequest { umasked: umasked.into(), ..request };
        let send = || {
            self.masters.mutate("create", |meta| pb::CreateRequest { meta: Some(meta), ..request.clone() })
        };
        let reply = MasterClient::overtaking_unrelated_ops(Needs::Object(parent), send)?;

        if reply.delegated {
            self.masters.supports_deferred.store(true, Ordering::Relaxed);
        }
        if delegates_directory(&reply, node.kind) {
            self.masters.op_queue.permitted();
        }
        Ok((attr_reply(&reply)?, post_op(reply.directories, reply.names_delegated)?))
    }

    pub(crate) fn link(
        &self,
        inode: InodeId,
        parent: InodeId,
        name: &FileName,
    ) -> Result<(AttrReply<Attributes>, Option<PostOpAttrs<Attributes>>)> {
        let reply = self.masters.mutate("link", |meta| pb::LinkRequest {
            meta: Some(meta),
            inode: inode.raw(),
            new_parent: parent.raw(),
            new_name: bytes(name.as_bytes()),
        })?;
        Ok((attr_reply(&reply)?, post_op(reply.directories, false)?))
    }

    pub(crate) fn unlink(
        &self,
        parent: InodeId,
        name: &FileName,
        remover: Option<u32>,
    ) -> Result<Option<PostOpAttrs<Attributes>>> {
        let place = (parent, name.clone());
        let delegate_names = self.masters.op_queue.is_on();
        self.post_op_attrs(self.masters.mutate("unlink", |meta| pb::UnlinkRequest {
            remover,
            ..unlink(Some(meta), &place, delegate_names)
        })?)
    }

    pub(crate) fn rmdir(
        &self,
        parent: InodeId,
        name: &FileName,
        remover: Option<u32>,
    ) -> Result<Option<PostOpAttrs<Attributes>>> {
        let place = (parent, name.clone());
        let delegate_names = self.masters.op_queue.is_on();
        self.post_op_attrs(self.masters.mutate("rmdir", |meta| pb::RmdirRequest {
            remover,
            ..rmdir(Some(meta), &place, delegate_names)
        })?)
    }

    pub(crate) fn rename(
        &self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
        remover: Option<u32>,
    ) -> Result<Option<PostOpAttrs<Attributes>>> {
        let [from, to] = [from, to].map(|(directory, name)| (directory, name.clone()));
        let delegate_names = self.masters.op_queue.is_on();
        self.post_op_attrs(self.masters.mutate("rename", |meta| pb::RenameRequest {
            remover,
            ..rename(Some(meta), &from, &to, mode, delegate_names)
        })?)
    }

    pub(super) fn post_op_attrs(&self, reply: pb::NamesReply) -> Result<Option<PostOpAttrs<Attributes>>> {
        if reply.names_delegated {
            self.masters.op_queue.permitted();
        }
        Ok(post_op(reply.directories, reply.names_delegated)?)
    }

    pub(crate) fn readdir(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<DirPage<Attributes>> {
        let inode = inode.raw();
        let contents_max = self.masters.contents.lock().wanted();
        let request =
            |session| pb::ReaddirRequest { inode, cookie, entries_max, plus, session, contents_max };
        let mut reply = match self.list_ahead_of_ops(InodeId::from_raw(inode), request)? {
            Some(reply) => reply,
            None => self.masters.query("readdir", request)?,
        };
        self.keep_contents(std::mem::take(&mut reply.contents))?;
        if reply.reads_groups {
            let neighbours = &mut self.masters.contents.lock().neighbours;
            for entry in reply.entries.iter().filter(|entry| entry.kind == u32::from(FileKind::File.raw())) {
                let size = entry.attr.map_or(0, |attr| attr.size);
                neighbours.listed(
                    InodeId::from_raw(inode),
                    &entry.name,
                    InodeId::from_raw(entry.inode),
                    size,
                );
            }
        }
        Ok(dir_page(reply)?)
    }

    /// Lists a directory without flushing the delegated operations, so that a program that changes a tree does not wait
    /// for a commit in each directory. Returns `None` if they could change the answer.
    fn list_ahead_of_ops(
        &self,
        directory: InodeId,
        request: impl Fn(u64) -> pb::ReaddirRequest,
    ) -> Result<Option<pb::ReaddirReply>> {
        let outdated = self.masters.op_queue.read(OpQueue::concerned);
        if outdated.is_empty() || outdated.contains(&directory) {
            return Ok(None);
        }
        let is_outdated = |entry: &pb::DirEntry| outdated.contains(&InodeId::from_raw(entry.inode));
        match self.masters.query_now("readdir", request) {
            Ok(reply) => Ok((!reply.entries.iter().any(is_outdated)).then_some(reply)),
            // In an export, the masters check the ancestors' permissions, which an operation may grant.
            Err(ClientError::Refused(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn readlink(&self, inode: InodeId) -> Result<Bytes> {
        Ok(self.masters.query("readlink", |_| pb::ReadlinkRequest { inode: inode.raw() })?.target)
    }

    pub(crate) fn set_xattr(&self, inode: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()> {
        let name = bytes(name);
        let value = bytes(value);
        self.masters.mutate("setxattr", |meta| pb::SetXattrRequest {
            meta: Some(meta),
            inode: inode.raw(),
            name: name.clone(),
            value: value.clone(),
            create: mode == XattrMode::Create,
            replace: mode == XattrMode::Replace,
        })?;
        Ok(())
    }

    pub(crate) fn remove_xattr(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        let name = bytes(name);
        self.masters.mutate("removexattr", |meta| pb::RemoveXattrRequest {
            meta: Some(meta),
            inode: inode.raw(),
            name: name.clone(),
        })?;
        Ok(())
    }

    pub(crate) fn get_xattr(&self, inode: InodeId, name: &[u8]) -> Result<Bytes> {
        let request = pb::GetXattrRequest { inode: inode.raw(), name: bytes(name) };
        Ok(self.masters.query("getxattr", |_| request.clone())?.value)
    }

    pub(crate) fn list_xattr(&self, inode: InodeId) -> Result<Vec<Bytes>> {
        Ok(self.masters.query("listxattr", |_| pb::ListXattrRequest { inode: inode.raw() })?.names)
    }

    /// Returns the space at the goal of an object's class, or else of the root directory's.
    pub(crate) fn stat_fs(&self, of: Option<InodeId>) -> Result<FsStats> {
        let request = schema::StatFsRequest { inode: of.map_or(0, InodeId::raw) };
        let reply = self.masters.query("statfs", |_| request)?;
        Ok(FsStats {
            total_bytes: reply.total_bytes,
            free_bytes: reply.free_bytes,
            used_bytes: reply.used_bytes,
            inodes: reply.inodes,
        })
    }
}

/// Converts a page of a listing.
pub(super) fn dir_page(reply: pb::ReaddirReply) -> std::result::Result<DirPage<Attributes>, BadMessage> {
    let entries = reply.entries.into_iter().map(dir_entry).collect::<std::result::Result<_, _>>()?;
    Ok(DirPage { entries, end: reply.end, parent: InodeId::from_raw(reply.parent), leased: reply.leased })
}

fn dir_entry(entry: pb::DirEntry) -> std::result::Result<DirEntry<Attributes>, BadMessage> {
    Ok(DirEntry {
        inode: InodeId::from_raw(entry.inode),
        kind: convert::kind(entry.kind)?,
        cookie: entry.cookie,
        attr: entry.attr.map(Attributes::try_from).transpose()?,
        leased: entry.leased,
        name: entry.name,
    })
}
