//! The workload's calls to the masters, made through the production session code. Retries to any master use the same
//! request number.

use std::cell::Cell;

use bytes::Bytes;
use mooseng_client::ClientError;
use mooseng_client::rpc::Kind;
use mooseng_history::FileOp;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::{FileKind, FsError, InodeId, SetAttr, SetTime, TimeNs};

use super::Expired;
use super::cache::Cached;
use super::process::{Process, Result};
use crate::bug::Bug;
use crate::task::Port;

pub(crate) type Attr = pb::Attr;

/// The workload's handle for calls.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) port: Port,
    pub(crate) process: Process,
    /// Whether its delegated operations may be lost if it dies.
    pub(super) may_lose: Cell<bool>,
}

/// Treats a refusal as a reply. Any other error leaves the outcome unknown and ends the incarnation.
pub(super) fn as_reply<T>(
    result: Result<T>,
) -> std::result::Result<std::result::Result<T, FsError>, Expired> {
    match result {
        Ok(reply) => Ok(Ok(reply)),
        Err(ClientError::Refused(refusal)) => Ok(Err(refusal)),
        Err(_) => Err(Expired),
    }
}

type Replied<T> = std::result::Result<std::result::Result<T, FsError>, Expired>;

impl Caller {
    pub(crate) fn new(process: Process) -> Self {
        Self { port: process.port.clone(), process, may_lose: Cell::new(false) }
    }

    /// Returns the root directory of its cell.
    pub(crate) fn root(&self) -> u64 {
        self.process.cell.root().raw()
    }

    pub(crate) async fn open_session(&mut self) -> std::result::Result<(), Expired> {
        self.process.renew(0, 0).await.map_err(|_| Expired)
    }

    /// Retries a query until a master replies.
    pub(crate) async fn query<R: Rpc>(
        &self,
        request: impl Fn(u64) -> R,
    ) -> std::result::Result<R::Reply, FsError> {
        self.process.query("ask", request).await.map_err(|error| match error {
            ClientError::Refused(refusal) => refusal,
            _ => FsError::Io,
        })
    }

    async fn once<R: Rpc>(&self, request: impl Fn(pb::RequestMeta) -> R) -> Replied<R::Reply> {
        as_reply(self.process.change(Kind::Change, "change", request).await)
    }

    /// Sends a request that creates a name.
    async fn make<R: Rpc<Reply = pb::AttrReply>>(
        &self,
        (parent, name): (u64, &str),
        request: impl Fn(pb::RequestMeta) -> R,
    ) -> Replied<Attr> {
        let begun = self.process.timestamp();
        let answer = self.once(request).await?;
        let reply = answer.as_ref().ok();
        let inode = reply.and_then(|reply| reply.attr).map(|attr| attr.inode);
        let directories = reply.and_then(|reply| reply.directories.clone());
        let delegated = reply.is_some_and(|reply| reply.names_delegated);
        self.process.names_changed(&[(parent, name, inode)], directories, delegated, reply, begun);
        Ok(answer.map(|reply| reply.attr.unwrap_or_default()))
    }

    /// A request that changes an object's attributes or content.
    pub(super) async fn change<R: Rpc<Reply = pb::AttrReply>>(
        &self,
        inode: u64,
        request: impl Fn(pb::RequestMeta) -> R,
    ) -> Replied<Attr> {
        let begun = self.process.timestamp();
        let answer = self.once(request).await?;
        self.process.changed(inode, answer.as_ref().ok(), begun);
        Ok(answer.map(|reply| reply.attr.unwrap_or_default()))
    }

    /// Sends a request that removes or moves names; `names` gives their resulting targets.
    async fn change_names<R: Rpc<Reply = pb::NamesReply>>(
        &self,
        names: &[(u64, &str, Option<u64>)],
        request: impl Fn(pb::RequestMeta) -> R,
    ) -> Replied<()> {
        let begun = self.process.timestamp();
        let answer = self.once(request).await?;
        let directories = answer.as_ref().ok().and_then(|reply| reply.directories.clone());
        let directories = directories.filter(|left| !left.others.is_empty());
        let delegated = answer.as_ref().is_ok_and(|reply| reply.names_delegated);
        self.process.names_changed(names, directories, delegated, None, begun);
        Ok(answer.map(drop))
    }

    /// Completes a delegated operation, sending it immediately unless it may be lost.
    async fn finish_delegated<T>(&self, answer: T) -> Replied<T> {
        if !self.may_lose.get() {
            self.process.flush_delegated().await.map_err(|_| Expired)?;
        }
        Ok(Ok(answer))
    }

    pub(crate) async fn create(&self, parent: u64, name: &str, dir: bool) -> Replied<Attr> {
        self.create_with(parent, name, dir, 0o755).await
    }

    pub(crate) async fn create_with(&self, parent: u64, name: &str, dir: bool, mode: u32) -> Replied<Attr> {
        let place = (parent, name);
        let kind = if dir { FileKind::Directory } else { FileKind::File };
        if let Some(attr) = self.process.create_delegated(place, kind, mode, None) {
            return self.finish_delegated(attr).await;
        }
        let name = Bytes::copy_from_slice(name.as_bytes());
        let kind = u32::from(if dir { FileKind::Directory.raw() } else { FileKind::File.raw() });
        let made = self
            .make(place, |meta| pb::CreateRequest {
                meta: Some(meta),
                parent,
                name: name.clone(),
                kind,
                mode,
                delegate_names: true,
                ..Default::default()
            })
            .await?;
        if let (true, Ok(attr)) = (dir, &made) {
            self.process.cache_empty_directory(attr.inode);
        }
        Ok(made)
    }

    /// Creates a file and opens it for the session.
    pub(crate) async fn create_open(&self, parent: u64, name: &str, number: u64) -> Replied<Attr> {
        let place = (parent, name);
        let name = Bytes::copy_from_slice(name.as_bytes());
        self.make(place, |meta| pb::CreateRequest {
            meta: Some(meta),
            parent,
            name: name.clone(),
            kind: u32::from(FileKind::File.raw()),
            mode: 0o644,
            open: true,
            open_number: number,
            delegate: true,
            delegate_names: true,
            ..Default::default()
        })
        .await
    }

    /// Returns a name's cached target.
    fn cached_target(&self, parent: u64, name: &str) -> Option<u64> {
        Some(self.process.cached_name(parent, name)?.ok()?.inode)
    }

    pub(crate) async fn unlink(&self, parent: u64, name: &str) -> Replied<()> {
        let target = self.cached_target(parent, name);
        let flush_closed =
            async || self.process.flush_closed(target.map(InodeId::from_raw)).await.map_err(|_| Expired);
        if self.process.bug == Some(Bug::ReplaceBeforeContent) {
            return self.unlink_now(parent, name).await;
        }
        if !self.process.are_closed_ordered() {
            flush_closed().await?;
        }
        let _removal = self.process.begin_removal(self.cached_target(parent, name)).await?;
        let mut removed = self.process.remove_delegated((parent, name), false);
        if removed.is_none()
            && matches!(self.process.request_delegation(InodeId::from_raw(parent)).await, Ok(true))
        {
            removed = self.process.remove_delegated((parent, name), false);
        }
        match removed {
            Some(()) => self.finish_delegated(()).await,
            None => {
                flush_closed().await?;
                self.unlink_now(parent, name).await
            }
        }
    }

    async fn unlink_now(&self, parent: u64, name: &str) -> Replied<()> {
        let gone = [(parent, name, None)];
        let name = Bytes::copy_from_slice(name.as_bytes());
        let (name, delegate_names) = (&name, true);
        self.change_names(&gone, |meta| {
            let (meta, name) = (Some(meta), name.clone());
            pb::UnlinkRequest { meta, parent, name, delegate_names, remover: None }
        })
        .await
    }

    pub(crate) async fn rmdir(&self, parent: u64, name: &str) -> Replied<()> {
        let _removal = self.process.begin_removal(self.cached_target(parent, name)).await?;
        if self.process.remove_delegated((parent, name), true).is_some() {
            return self.finish_delegated(()).await;
        }
        let gone = [(parent, name, None)];
        let name = Bytes::copy_from_slice(name.as_bytes());
        let (name, delegate_names) = (&name, true);
        self.change_names(&gone, |meta| {
            let (meta, name) = (Some(meta), name.clone());
            pb::RmdirRequest { meta, parent, name, delegate_names, remover: None }
        })
        .await
    }

    pub(crate) async fn link(&self, inode: u64, new_parent: u64, name: &str) -> Replied<Attr> {
        self.process.flush_closed(None).await.map_err(|_| Expired)?;
        let new_name = Bytes::copy_from_slice(name.as_bytes());
        let request =
            |meta| pb::LinkRequest { meta: Some(meta), inode, new_parent, new_name: new_name.clone() };
        self.make((new_parent, name), request).await
    }

    /// Renames an entry. `replacement` is the moved file, if it replaces another and may not be durable yet.
    pub(crate) async fn rename(
        &self,
        old: (u64, &str),
        new: (u64, &str),
        replacement: Option<InodeId>,
    ) -> Replied<()> {
        let process = &self.process;
        if process.bug == Some(Bug::ReplaceBeforeContent) && replacement.is_some() {
            return self.rename_now(old, new).await;
        }
        if process.are_closed_ordered() {
            let may_replace = match replacement {
                Some(inode) => process.secure_content(inode).await.map_err(|_| Expired)?,
                None => true,
            };
            let _removal = process.begin_removal(self.cached_target(new.0, new.1)).await?;
            if process.rename_delegated(old, new, may_replace).is_some() {
                return self.finish_delegated(()).await;
            }
        }
        process.flush_closed(None).await.map_err(|_| Expired)?;
        if let Some(inode) = replacement {
            process.secure_replacement(inode).await.map_err(|_| Expired)?;
        }
        let _removal = process.begin_removal(self.cached_target(new.0, new.1)).await?;
        match process.rename_delegated(old, new, true) {
            Some(()) => self.finish_delegated(()).await,
            None => self.rename_now(old, new).await,
        }
    }

    async fn rename_now(&self, old: (u64, &str), new: (u64, &str)) -> Replied<()> {
        let moved = self.cached_target(old.0, old.1);
        let bytes = |name: &str| Bytes::copy_from_slice(name.as_bytes());
        let (name, new_name) = (bytes(old.1), bytes(new.1));
        let request = |meta| pb::RenameRequest {
            meta: Some(meta),
            parent: old.0,
            name: name.clone(),
            new_parent: new.0,
            new_name: new_name.clone(),
            delegate_names: true,
            ..Default::default()
        };
        let begun = self.process.timestamp();
        let answer = self.once(request).await;
        if let Ok(answer) = &answer {
            let left = answer.as_ref().ok().and_then(|reply| reply.directories.clone());
            let has_moved = |left: &pb::Directories| moved.is_some_and(|moved| left.others.contains(&moved));
            let names = [(old.0, old.1, None), (new.0, new.1, moved)];
            let delegated = answer.as_ref().is_ok_and(|reply| reply.names_delegated);
            self.process.names_changed(&names, left.filter(has_moved), delegated, None, begun);
        }
        Ok(answer?.map(drop))
    }

    pub(crate) async fn write_inline(&self, inode: u64, offset: usize, data: &[u8]) -> Replied<Attr> {
        let offset = u32::try_from(offset).unwrap_or(u32::MAX);
        let data = Bytes::copy_from_slice(data);
        self.change(inode, |meta| pb::WriteInlineRequest {
            meta: Some(meta),
            inode,
            offset,
            data: data.clone(),
            ..Default::default()
        })
        .await
    }

    pub(super) async fn set_attr(&self, inode: u64, op: FileOp) -> Replied<Attr> {
        let none = SetAttr::default();
        let change = match op {
            FileOp::SetMode(mode) => SetAttr { mode: u16::try_from(mode).ok(), ..none },
            FileOp::SetSize(size) => SetAttr { size: Some(size), ..none },
            FileOp::SetMtime(at) => SetAttr { mtime: Some(SetTime::At(TimeNs::from_raw(at))), ..none },
            FileOp::Get => none,
        };
        let file = InodeId::from_raw(inode);
        if change.size.is_none() {
            let mut attr = self.process.setattr_delegated(file, change);
            if attr.is_none() && self.process.request_delegation(file).await.map_err(|_| Expired)? {
                attr = self.process.setattr_delegated(file, change);
            }
            if let Some(attr) = attr {
                return self.finish_delegated(attr).await;
            }
        }
        self.change(inode, |meta| pb::SetAttrRequest::new(meta, file, change)).await
    }

    pub(super) async fn getattr(&self, inode: u64) -> std::result::Result<Attr, FsError> {
        let asked = self.process.timestamp();
        let reply = self.query(|session| pb::GetAttrRequest { inode, session, delegate: false }).await?;
        self.process.cache_attr(&reply, asked);
        Ok(reply.attr.unwrap_or_default())
    }

    /// Like `getattr`, served from the cache if a read lease allows it.
    pub(super) async fn cached_getattr(&self, inode: u64) -> Cached<Attr> {
        match self.process.cached_attr(inode) {
            Some(attr) => (Ok(attr), true),
            None => (self.getattr(inode).await, false),
        }
    }

    pub(super) async fn lookup(&self, parent: u64, name: &str) -> std::result::Result<Attr, FsError> {
        let asked = self.process.timestamp();
        let wanted = Bytes::copy_from_slice(name.as_bytes());
        let answer = self
            .query(|session| pb::LookupRequest { parent, name: wanted.clone(), session, content: false })
            .await;
        self.process.cache_lookup(parent, name, &answer, asked);
        let reply = answer?;
        self.process.cache_attr(&reply, asked);
        Ok(reply.attr.unwrap_or_default())
    }

    /// Like `lookup`, served from the cache if read leases allow it.
    pub(super) async fn cached_lookup(&self, parent: u64, name: &str) -> Cached<Attr> {
        match self.process.cached_name(parent, name) {
            Some(answer) => (answer, true),
            None => (self.lookup(parent, name).await, false),
        }
    }
}
