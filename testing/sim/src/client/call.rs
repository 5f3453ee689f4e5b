//! The workload's calls to the masters, made through the production session code. Retries to any master use the same
//! request number.

use std::cell::Cell;

use bytes::Bytes;
use mooseng_client::cache::{NameChange, OldName};
use mooseng_client::messages::names::{self, attr_reply, post_op};
use mooseng_client::rpc::Kind;
use mooseng_client::writeback::name_order::{RemoveOrder, RemoveStep, RenameOrder, RenameStep};
use mooseng_client::{ClientError, RenameMode};
use mooseng_history::FileOp;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::{FileKind, FsError, InodeId, SetAttr, SetTime, TimeNs};

use super::Expired;
use super::cache::Cached;
use super::delegated::{new_node, place_of};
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

    /// Sends a request that creates a name for an object of this kind.
    async fn make<R: Rpc<Reply = pb::AttrReply>>(
        &self,
        place: (u64, &str),
        kind: FileKind,
        request: impl Fn(pb::RequestMeta) -> R,
    ) -> Replied<Attr> {
        let (parent, name) = place_of(place);
        let parse = |reply: &pb::AttrReply| {
            let post_op = post_op(reply.directories.clone(), reply.names_delegated)?;
            Ok((
                NameChange::added((parent, &name), attr_reply(reply)?, post_op),
                names::delegates_directory(reply, kind),
            ))
        };
        Ok(self.change_names(&[parent], request, parse).await?.map(|reply| reply.attr.unwrap_or_default()))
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

    /// Changes names in these directories and updates the cache. `parse` also returns whether a directory is delegated.
    async fn change_names<R: Rpc>(
        &self,
        directories: &[InodeId],
        request: impl Fn(pb::RequestMeta) -> R,
        parse: impl FnOnce(&R::Reply) -> Result<(NameChange, bool)>,
    ) -> Replied<R::Reply> {
        let begun = self.process.timestamp();
        let answer = self.once(request).await?;
        let (now, mut memory) = (self.process.timestamp(), self.process.memory());
        let Ok(reply) = &answer else {
            directories.iter().for_each(|directory| memory.cache.invalidate(*directory, now.stamp, now.at));
            return Ok(answer);
        };
        let (change, is_delegated) =
            parse(reply).unwrap_or_else(|error| panic!("a malformed reply: {error}"));
        if is_delegated {
            memory.delegated_ops.permitted();
        }
        change.record(&mut memory.cache, begun, now);
        Ok(answer)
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
        let made = self.create_now(place, kind, mode, None).await?;
        if let (true, Ok(attr)) = (dir, &made) {
            self.process.cache_empty_directory(attr.inode);
        }
        Ok(made)
    }

    /// Creates a file and opens it for the session.
    pub(crate) async fn create_open(&self, parent: u64, name: &str, number: u64) -> Replied<Attr> {
        self.create_now((parent, name), FileKind::File, 0o644, Some(number)).await
    }

    async fn create_now(
        &self,
        place: (u64, &str),
        kind: FileKind,
        mode: u32,
        open: Option<u64>,
    ) -> Replied<Attr> {
        let (parent, name) = place_of(place);
        let request = names::create(parent, &name, &new_node(kind, mode), open, true);
        self.make(place, kind, |meta| pb::CreateRequest { meta: Some(meta), ..request.clone() }).await
    }

    /// Returns a name's cached target.
    fn cached_target(&self, parent: u64, name: &str) -> Option<u64> {
        Some(self.process.cached_name(parent, name)?.ok()?.inode)
    }

    pub(crate) async fn unlink(&self, parent: u64, name: &str) -> Replied<()> {
        let order = RemoveOrder::File { is_ordered: self.process.are_closed_ordered() };
        match self.process.bug {
            Some(Bug::ReplaceBeforeContent) => self.remove_now((parent, name), order).await,
            _ => self.remove(parent, name, order).await,
        }
    }

    pub(crate) async fn rmdir(&self, parent: u64, name: &str) -> Replied<()> {
        self.remove(parent, name, RemoveOrder::Directory).await
    }

    async fn remove(&self, parent: u64, name: &str, order: RemoveOrder) -> Replied<()> {
        let process = &self.process;
        let unflushed = self.cached_target(parent, name).map(InodeId::from_raw);
        let queue = || process.remove_delegated((parent, name), order == RemoveOrder::Directory).is_some();
        let mut _removal = None;
        for step in order.steps() {
            match step {
                RemoveStep::FlushClosed => process.flush_closed(unflushed).await.map_err(|_| Expired)?,
                RemoveStep::ReportOpens => {
                    _removal = Some(process.begin_removal(self.cached_target(parent, name)).await?)
                }
                RemoveStep::Queue => {
                    let delegation = process.request_delegation(InodeId::from_raw(parent));
                    if queue() || matches!(delegation.await, Ok(true)) && queue() {
                        return self.finish_delegated(()).await;
                    }
                }
            }
        }
        if order.flushes_before_request() {
            process.flush_closed(unflushed).await.map_err(|_| Expired)?;
        }
        self.remove_now((parent, name), order).await
    }

    async fn remove_now(&self, place: (u64, &str), order: RemoveOrder) -> Replied<()> {
        let place = place_of(place);
        let parse = |reply: &pb::NamesReply| {
            let post_op = post_op(reply.directories.clone(), reply.names_delegated)?;
            Ok((NameChange::removed((place.0, &place.1), post_op), reply.names_delegated))
        };
        let answer = match order {
            RemoveOrder::Directory => {
                self.change_names(&[place.0], |meta| names::rmdir(Some(meta), &place, true), parse).await?
            }
            RemoveOrder::File { .. } => {
                self.change_names(&[place.0], |meta| names::unlink(Some(meta), &place, true), parse).await?
            }
        };
        Ok(answer.map(drop))
    }

    pub(crate) async fn link(&self, inode: u64, new_parent: u64, name: &str) -> Replied<Attr> {
        self.process.flush_closed(None).await.map_err(|_| Expired)?;
        let new_name = Bytes::copy_from_slice(name.as_bytes());
        let request =
            |meta| pb::LinkRequest { meta: Some(meta), inode, new_parent, new_name: new_name.clone() };
        self.make((new_parent, name), FileKind::File, request).await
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
        let order = RenameOrder::Queueable { is_ordered: process.are_closed_ordered() };
        let mut _removal = None;
        for step in order.steps() {
            match step {
                RenameStep::QueueBehindContents => {
                    let may_replace = match replacement {
                        Some(inode) => process.secure_content(inode).await.map_err(|_| Expired)?,
                        None => true,
                    };
                    let _removal = process.begin_removal(self.cached_target(new.0, new.1)).await?;
                    if process.rename_delegated(old, new, may_replace).is_some() {
                        return self.finish_delegated(()).await;
                    }
                }
                RenameStep::FlushClosed => process.flush_closed(None).await.map_err(|_| Expired)?,
                RenameStep::SecureReplacement => {
                    if let Some(inode) = replacement {
                        process.secure_replacement(inode).await.map_err(|_| Expired)?;
                    }
                }
                RenameStep::ReportOpens => {
                    _removal = Some(process.begin_removal(self.cached_target(new.0, new.1)).await?)
                }
                RenameStep::Queue => {
                    if process.rename_delegated(old, new, true).is_some() {
                        return self.finish_delegated(()).await;
                    }
                }
            }
        }
        self.rename_now(old, new).await
    }

    async fn rename_now(&self, old: (u64, &str), new: (u64, &str)) -> Replied<()> {
        let moved = self.cached_target(old.0, old.1).map(InodeId::from_raw);
        let (from, to) = (place_of(old), place_of(new));
        let request = |meta| names::rename(Some(meta), &from, &to, RenameMode::Replace, true);
        let parse = |reply: &pb::NamesReply| {
            let post_op = post_op(reply.directories.clone(), reply.names_delegated)?;
            let change =
                NameChange::renamed((from.0, &from.1), (to.0, &to.1), moved, OldName::Removed, post_op);
            Ok((change, reply.names_delegated))
        };
        Ok(self.change_names(&[from.0, to.0], request, parse).await?.map(drop))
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
