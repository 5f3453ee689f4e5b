//! Forwards the calls of the layers above to the parts of [`Client`].

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{Acl, AclKind, Attr, Attributes, FileName, InodeFlags, InodeId, TimeNs};
use parking_lot::MutexGuard;

use super::inode::{Inode, InodeGuard, OpenFile};
use super::locks::IsDeferred;
use super::{Client, FetchedPage};
use crate::Result;
use crate::cache::RequestStamp;
use crate::file_request::FileRequest;
use crate::lease::OpenFiles;
use crate::locks::Tenure;
use crate::runtime::write_gate::Admitted;
use crate::types::{Caller, DirPage, NewNode, RenameMode};

impl Client {
    pub(crate) fn follower_lookup(
        &self,
        parent: InodeId,
        name: &FileName,
    ) -> Result<Option<(Attr, Duration)>> {
        self.attrs.follower_lookup(parent, name).map(|found| found.map(packed))
    }

    pub(crate) fn follower_getattr(&self, inode: InodeId) -> Result<Option<(Attr, Duration)>> {
        self.attrs.follower_getattr(inode).map(|found| found.map(packed))
    }

    pub(crate) fn newest(&self, attr: Attr) -> Attr {
        self.attrs.newest(attr.into()).into()
    }

    pub(crate) fn lookup_and_retain(&self, parent: InodeId, name: &FileName) -> Result<Attr> {
        self.handles.lookup_and_retain(parent, name).map(Into::into)
    }

    pub(crate) fn ask_about(
        &self,
        inode: InodeId,
        (uid, groups): (Option<u32>, impl FnOnce() -> Vec<u32>),
        request: &FileRequest,
    ) -> Result<Vec<u8>> {
        self.file_requests.ask_about(inode, uid, groups, request)
    }

    pub(crate) fn apply_to(&self, inode: InodeId, uid: Option<u32>, request: &FileRequest) -> Result<()> {
        self.file_requests.apply_to(inode, uid, request)
    }

    pub(crate) fn fallocate_within(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        length: u64,
    ) -> Result<()> {
        self.ranges.fallocate_within(file, offset, length)
    }

    pub(crate) fn record_read(&self, inode: InodeId) -> bool {
        self.access_times.record_read(inode)
    }

    pub(crate) fn access_time(&self, attr: &Attr) -> TimeNs {
        self.access_times.access_time(&(*attr).into())
    }

    pub(crate) fn create_masked(
        self: &Arc<Self>,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        exclusive: bool,
        umask: u16,
    ) -> Result<(Attr, Arc<OpenFile>)> {
        self.handles.create(parent, name, node, exclusive, umask).map(packed)
    }

    pub(crate) fn write_accepted(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        self.writer.write_accepted(file, offset, data)
    }

    pub(crate) fn loaded_inode(&self, inode: InodeId) -> Option<Arc<Inode>> {
        self.inodes.get(inode)
    }

    pub(crate) fn has_unsaved_changes(&self) -> bool {
        self.inodes.has_unsaved_changes()
    }

    pub(crate) fn loaded_inodes(&self) -> Vec<Arc<Inode>> {
        self.inodes.all()
    }

    pub(crate) fn opens(&self) -> MutexGuard<'_, OpenFiles> {
        self.inodes.opens()
    }

    pub(crate) fn written_by_mapping(&self, inode: InodeId) -> bool {
        self.handles.written_by_mapping(inode)
    }

    pub(crate) fn loaded_attr(&self, inode: InodeId) -> Option<Attr> {
        self.inodes.loaded_attr(inode).map(Into::into)
    }

    pub(crate) fn still_visible(&self, earlier: Attr) -> Attr {
        self.inodes.still_visible(earlier.into()).into()
    }

    pub(crate) fn trust_permission_checks(&self) {
        self.admission.trust_permission_checks()
    }

    pub(crate) fn parent_of(&self, directory: InodeId) -> Result<InodeId> {
        self.dirs.parent_of(directory)
    }

    pub(crate) fn is_within(&self, object: &Attr, root: InodeId) -> Result<bool> {
        self.dirs.is_within(&(*object).into(), root)
    }

    pub(crate) fn lookup_current(&self, parent: InodeId, name: &FileName) -> Result<(Attr, Duration)> {
        self.dirs.lookup_current(parent, name).map(packed)
    }

    pub(crate) fn make_masked(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umask: u16,
    ) -> Result<Attr> {
        self.names.make(parent, name, node, umask).map(Into::into)
    }

    pub(crate) fn unlink_as(
        self: &Arc<Self>,
        parent: InodeId,
        name: &FileName,
        remover: Option<u32>,
    ) -> Result<()> {
        self.names.unlink(parent, name, remover)
    }

    pub(crate) fn rmdir_as(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> Result<()> {
        self.names.rmdir(parent, name, remover)
    }

    pub(crate) fn rename_with(
        self: &Arc<Self>,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
        whiteout: Option<Caller>,
        remover: Option<u32>,
    ) -> Result<()> {
        self.names.rename(from, to, mode, whiteout, remover)
    }

    pub(crate) fn start_locks(self: &Arc<Self>, is_deferred: IsDeferred) -> impl FnOnce() + Send + use<> {
        self.lock_caches.start_locks(is_deferred)
    }

    pub(crate) fn follow_tenure(&self, tenure: impl Fn() -> Tenure) {
        self.lock_caches.follow_tenure(tenure)
    }

    pub(crate) fn getattr_current(&self, inode: InodeId) -> Result<(Attr, Duration)> {
        self.attrs.getattr_current(inode).map(packed)
    }

    pub(crate) fn cached_attr(&self, inode: InodeId) -> Option<(Attr, Duration)> {
        self.inodes.cached_attr(inode).map(packed)
    }

    pub(crate) fn drop_capabilities(&self, file: &Inode) -> Result<()> {
        self.attr_writer.drop_capabilities(file)
    }

    pub(crate) fn create_unnamed(
        self: &Arc<Self>,
        parent: InodeId,
        (node, umask): (&NewNode, u16),
        is_linkable: bool,
    ) -> Result<(Attr, Arc<OpenFile>)> {
        self.handles.create_unnamed(parent, node, umask, is_linkable).map(packed)
    }

    pub(crate) fn revalidate(&self, inode: &Inode) -> bool {
        self.attrs.revalidate(inode)
    }

    pub(crate) fn file_attr(&self, file: &OpenFile) -> Result<Attr> {
        self.attrs.file_attr(file).map(Into::into)
    }

    pub(crate) fn known_attr(&self, inode: InodeId) -> Option<Attr> {
        self.attrs.known_attr(inode).map(Into::into)
    }

    pub(crate) fn current_attr(&self, inode: InodeId) -> Result<Attr> {
        self.attrs.current_attr(inode).map(Into::into)
    }

    pub(crate) fn acl(&self, attr: &Attr, kind: AclKind) -> Result<Option<Acl>> {
        self.attrs.acl(&(*attr).into(), kind)
    }

    pub(crate) fn set_acl(
        self: &Arc<Self>,
        (inode, kind): (InodeId, AclKind),
        value: &[u8],
        may_set_gid: impl FnOnce(u32) -> bool,
    ) -> Result<()> {
        self.attr_writer.set_acl(inode, kind, value, may_set_gid)
    }

    pub(crate) fn set_flags(self: &Arc<Self>, inode: InodeId, flags: InodeFlags) -> Result<()> {
        self.attr_writer.set_flags(inode, flags)
    }

    pub(crate) fn page_cached(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<FetchedPage> {
        self.dirs.page_cached(inode, cookie, entries_max, plus)
    }

    pub(crate) fn insert_page(&self, inode: InodeId, fetched: FetchedPage) -> (DirPage, RequestStamp) {
        let (page, stamp) = self.dirs.insert_page(inode, fetched);
        (page.map(Into::into), stamp)
    }

    pub(crate) fn writable(&self) -> Result<Admitted<'_>> {
        self.admission.writable()
    }

    pub(crate) fn await_switch(&self, depends: impl Fn() -> bool) -> Result<()> {
        self.admission.await_switch(depends)
    }

    pub(crate) fn await_recovery_point(&self, bound: Duration) -> Result<()> {
        self.admission.await_recovery_point(bound)
    }

    pub(crate) fn flush_for_switch(self: &Arc<Self>, attempt: u64, write_back_pages: impl FnOnce()) {
        self.syncer.flush_for_switch(attempt, write_back_pages)
    }

    pub(crate) fn time_limit(&self) -> Duration {
        self.masters.time_limit()
    }
}

impl OpenFile {
    pub(crate) fn as_opened(&self) -> Option<(Attr, crate::file::Pages)> {
        self.at_open().map(packed)
    }
}

impl Inode {
    pub(crate) fn enter(&self, _: &Client) -> InodeGuard<'_> {
        self.lock()
    }
}

fn packed<T>((attr, other): (Attributes, T)) -> (Attr, T) {
    (attr.into(), other)
}
