//! The client's metadata cache: the production name and attribute cache, filled from replies and invalidated by the
//! masters.

use std::time::Duration;

use bytes::Bytes;
use mooseng_client::cache::{CachedAttr, Dentry, LookupResult, RequestStamp, Target};
use mooseng_client::messages::names::{acknowledge_recall, attr_reply, invalidations};
use mooseng_protocol::{pb, schema};
use mooseng_types::{FsError, InodeId};

use super::Expired;
use super::call::Attr;
use super::process::Process;
use crate::bug::Bug;

/// A result, and whether it came from the cache.
pub(super) type Cached<T> = (Result<T, FsError>, bool);

fn name_in(directory: u64, name: &str, inode: Option<u64>) -> Dentry {
    let leads = inode.map_or(Target::Nowhere, |inode| Target::To(InodeId::from_raw(inode)));
    (InodeId::from_raw(directory), Bytes::copy_from_slice(name.as_bytes()), leads)
}

/// A guard for a removal in progress. No file is opened locally while it exists.
pub(super) struct Removal<'a>(&'a Process);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.memory().opens.end_removal();
    }
}

impl Process {
    /// Returns the timestamp to take before a query or change.
    pub(super) fn timestamp(&self) -> RequestStamp {
        RequestStamp { stamp: self.stamp(), at: self.port.now() }
    }

    pub(super) fn cached_attr(&self, inode: u64) -> Option<Attr> {
        let known = self.memory().cache.attr(InodeId::from_raw(inode), self.port.now())?;
        self.port.note(|| format!("cached: {known:?}"));
        Some(known.attr.into())
    }

    pub(super) fn cached_name(&self, directory: u64, name: &str) -> Option<Result<Attr, FsError>> {
        match self.memory().cache.lookup(InodeId::from_raw(directory), name.as_bytes(), self.port.now()) {
            LookupResult::Found(CachedAttr { attr, .. }) => Some(Ok(attr.into())),
            LookupResult::Absent => Some(Err(FsError::NotFound)),
            LookupResult::Unknown => None,
        }
    }

    pub(super) fn cache_attr(&self, reply: &pb::AttrReply, asked: RequestStamp) {
        let now = self.timestamp();
        if let Ok(attr) = attr_reply(reply) {
            self.memory().cache.insert_attributes(&attr, asked, now.stamp, now.at);
        }
    }

    /// Caches the result of a lookup.
    pub(super) fn cache_lookup(
        &self,
        directory: u64,
        name: &str,
        answer: &Result<pb::AttrReply, FsError>,
        asked: RequestStamp,
    ) {
        let inode = answer.as_ref().ok().and_then(|reply| reply.attr).map(|attr| attr.inode);
        if inode.is_none() && !matches!(answer, Err(FsError::NotFound)) {
            return;
        }
        let leased = answer.as_ref().is_ok_and(|reply| reply.parent_leased);
        let now = self.timestamp();
        let name = name_in(directory, name, inode);
        self.memory().cache.insert_name(name, leased, asked, now.stamp, now.at);
    }

    /// Updates the cache after an attempted change to an object.
    pub(super) fn changed(&self, inode: u64, reply: Option<&pb::AttrReply>, begun: RequestStamp) {
        let now = self.timestamp();
        let attr = reply.and_then(|reply| attr_reply(reply).ok());
        self.memory().cache.record_change(InodeId::from_raw(inode), attr.as_ref(), begun, now.stamp, now.at);
    }

    /// Marks a newly created directory as fully cached.
    pub(super) fn cache_empty_directory(&self, directory: u64) {
        self.memory().cache.mark_empty(InodeId::from_raw(directory));
    }

    /// Opens a file without notifying the masters, if a read lease allows it.
    pub(super) fn open_cached(&self, inode: u64) -> bool {
        let (inode, now) = (InodeId::from_raw(inode), self.port.now());
        let mut memory = self.memory();
        if !memory.opens.begin_local(inode) {
            return false;
        }
        let known = memory.cache.attr(inode, now);
        let may = known.is_some_and(|known| known.is_leased() && known.attr.nlink > 0);
        memory.opens.end_local(inode, may);
        may
    }

    /// Prepares to remove a name that is cached as referring to this object, as the production client does: local
    /// opens are reported first, and the name must stay if that fails. The removal lasts until the guard is dropped.
    pub(super) async fn begin_removal(&self, of: Option<u64>) -> Result<Removal<'_>, Expired> {
        let unreported = self.memory().opens.begin_removal(of.map(InodeId::from_raw));
        let removal = Removal(self);
        for inode in unreported {
            let number = self.memory().opens.begin(inode);
            let request =
                |session| schema::OpenRequest { session, inode: inode.raw(), number, is_report: true };
            let opened = self.query("open", request).await;
            self.memory().opens.end_report(inode, opened).map_err(|_| Expired)?;
        }
        Ok(removal)
    }

    /// Processes an invalidation from the masters.
    pub(super) fn invalidate(&self, master: u64, it: &pb::Forget) {
        self.port.note(|| format!("from master {master}: {it:?}"));
        if self.bug != Some(Bug::AckWithoutInvalidating) {
            let now = self.timestamp();
            let mut memory = self.memory();
            for change in invalidations(it) {
                memory.cache.apply_invalidation(change, now.stamp, now.at);
            }
        }
        let mut request = acknowledge_recall(it, &mut self.memory().opens);
        if self.bug == Some(Bug::HideLocalOpen) {
            request.open_inodes.clear();
        }
        self.ack_after_write_back(master, &it.inodes, request);
    }

    /// Processes the reply to a resume sent at `sent`. Returns whether the next epoch must be reported to the masters.
    pub(super) fn resumed(&self, epoch: u64, sent: Duration, reply: &pb::ResumeSessionReply) -> bool {
        let counts_for = reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into()));
        self.memory().contact.resumed(sent);
        self.memory().locks.resumed(sent, reply);
        self.memory().held.set_reserved(reply.write_back_bytes);
        self.learn_packing(reply.packed);
        let stamp = self.stamp();
        self.memory().cache.renewed(epoch, sent, counts_for, stamp)
    }
}
