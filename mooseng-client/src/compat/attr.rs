//! The released functions of the pure modules that take or return [`Attr`]. Each converts to or from the
//! [`Attributes`](mooseng_types::Attributes) that the modules keep.

mod convert;

use std::ops::Range;
use std::time::Duration;

use mooseng_types::{Attr, FileName, InodeId, NewObject, SetAttr};

use crate::pure::cache::{
    AttrReply, CachedAttr, Dentry, KernelLease, LookupResult, MetaCache, OpTime, PostOpAttrs, RequestStamp,
};
use crate::pure::chunk::Opened;
use crate::pure::file::write::{packed, punch};
use crate::pure::file::{DataMap, Event, EventTime, File, PackedJob, SmallOutcome};
use crate::pure::writeback::OpQueue;
use crate::{ClientError, DirPage};

impl MetaCache {
    /// Caches an object's attributes from a reply to a request made at `requested_at`.
    pub fn insert_attr(&mut self, reply: &AttrReply, requested_at: RequestStamp, stamp: u64, now: Duration) {
        self.insert_attributes(&reply.convert(), requested_at, stamp, now)
    }

    /// Caches the page of a directory that follows `cookie`, with its attributes.
    pub fn listed(
        &mut self,
        directory: InodeId,
        cookie: u64,
        page: &DirPage,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.insert_listing(directory, cookie, &page.clone().map(Into::into), requested_at, stamp, now)
    }

    /// Applies the reply to a delegation request.
    pub fn apply_delegation(
        &mut self,
        reply: &AttrReply,
        requested_at: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.insert_delegation(&reply.convert(), requested_at, stamp, now)
    }

    /// Changes attributes of a delegated directory or file. Returns them, and whether the change revokes access rights.
    pub fn set_attributes(
        &mut self,
        object: InodeId,
        change: &SetAttr,
        when: OpTime,
    ) -> Option<(Attr, bool)> {
        self.change_attributes(object, change, when)
            .map(|(attr, reduces_access)| (attr.into(), reduces_access))
    }

    /// Grants kernel leases for these attributes and the name that leads to them, as far as they match what is cached
    /// under a read lease.
    pub fn kernel_lease(
        &mut self,
        attr: &Attr,
        name: Option<(InodeId, &[u8])>,
        now: Duration,
    ) -> KernelLease {
        self.lease_to_kernel(&(*attr).into(), name, now)
    }

    /// Caches a file's attributes after the masters have stored this client's writes.
    pub fn saved(&mut self, attr: Attr, begun: RequestStamp, stamp: u64, now: Duration) {
        self.record_saved(attr.into(), begun, stamp, now)
    }

    /// Records a local change of an object, and caches the new attributes if the reply has them.
    pub fn changed(
        &mut self,
        inode: InodeId,
        reply: Option<&AttrReply>,
        begun: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.record_change(inode, reply.map(AttrReply::convert).as_ref(), begun, stamp, now)
    }

    /// Records a local change of these names, with the directories' post-operation attributes and any created object.
    pub fn names_changed(
        &mut self,
        names: Vec<Dentry>,
        post_op: &PostOpAttrs,
        created: Option<&AttrReply>,
        begun: RequestStamp,
        stamp: u64,
        now: Duration,
    ) {
        self.record_names(
            names,
            &post_op.convert(),
            created.map(AttrReply::convert).as_ref(),
            begun,
            stamp,
            now,
        )
    }

    /// Caches the final attributes of a directory that this client has removed.
    pub fn removed(&mut self, directory: Attr, stamp: u64) {
        self.record_removal(directory.into(), stamp)
    }

    /// Handles the eviction of a file with these last attributes. This cache does not see local writes, so a differing
    /// entry is invalidated.
    pub fn evict(&mut self, inode: InodeId, attr: Option<Attr>, stamp: u64, now: Duration) {
        self.record_eviction(inode, attr.map(Into::into), stamp, now)
    }

    /// An object's attributes.
    pub fn attr(&mut self, inode: InodeId, now: Duration) -> Option<CachedAttr> {
        self.attributes(inode, now).map(|known| known.convert())
    }

    /// Looks up a name.
    pub fn lookup(&mut self, directory: InodeId, name: &[u8], now: Duration) -> LookupResult {
        self.resolve(directory, name, now).convert()
    }

    /// Returns the entries of a directory after `cookie`, as the masters would list them now. With `plus` they have
    /// attributes, whose request stamps are returned too.
    pub fn list(
        &mut self,
        directory: InodeId,
        cookie: u64,
        entries_max: usize,
        plus: bool,
        now: Duration,
    ) -> Option<(DirPage, Vec<u64>)> {
        self.listing(directory, cookie, entries_max, plus, now)
            .map(|(page, stamps)| (page.map(Into::into), stamps))
    }

    /// Whether this is still the cached state of the object.
    pub fn is_current(&self, known: &CachedAttr) -> bool {
        self.is_latest(&known.convert())
    }

    /// Creates an object with this inode number, if the directory is delegated and the name is free.
    pub fn make(
        &mut self,
        place: (InodeId, &FileName),
        new: &NewObject,
        inode: InodeId,
        when: OpTime,
    ) -> Option<Attr> {
        self.make_masked(place.0, place.1, new, 0, inode, when).map(Into::into)
    }
}

impl File {
    /// Applies attributes requested at `request_stamp`, which may be older than the cached ones.
    pub fn apply_attr(&mut self, attr: Attr, request_stamp: u64, reply_stamp: u64) {
        self.apply_attributes(attr.into(), request_stamp, reply_stamp)
    }

    /// Like `apply_attr`, with the content that an open or a locate returned.
    pub fn apply_opened(&mut self, opened: Opened, request_stamp: u64, reply_stamp: u64) {
        self.apply_content(opened.convert(), request_stamp, reply_stamp)
    }

    /// Returns the attributes that local programs see: the newest known ones plus uncommitted writes. `None` if none
    /// are known.
    #[must_use]
    pub fn visible(&self) -> Option<Attr> {
        self.attributes().map(Into::into)
    }

    /// Applies the result of an action. A returned error belongs to the operation that ran the action, and ends it;
    /// other errors are recorded for programs (see [`File::report_error`]).
    pub fn apply(&mut self, event: Event, at: EventTime) -> Result<(), ClientError> {
        self.apply_event(event.convert(), at)
    }

    /// Applies the outcome of a packed write. Unless it was saved, the data is dirty again.
    pub fn end_packed(&mut self, job: PackedJob, outcome: SmallOutcome, at: EventTime) {
        packed::finish(self, job, outcome.convert(), at)
    }

    /// Applies the masters' reply to the request that followed `PauseWrites`, which made `hole` a hole.
    pub fn fallocated(
        &mut self,
        result: Result<Attr, ClientError>,
        hole: Range<u64>,
        at: EventTime,
    ) -> Result<(), ClientError> {
        punch::apply_fallocate(self, result.map(Into::into), hole, at)
    }
}

impl DataMap {
    /// Returns the file's attributes at the time of the map.
    #[must_use]
    pub fn attr(&self) -> Attr {
        self.attributes().into()
    }
}

impl<T> OpQueue<T> {
    /// Adds the renames and removals that follow a content to the attributes in the masters' answer to it.
    #[must_use]
    pub fn amended(&self, attr: Attr) -> Attr {
        self.amend(attr.into()).into()
    }
}
