//! Follower reads: requests to the nearest master at a weaker consistency level, over its control connection, which is
//! always open. [`ReadRouter`](crate::pure::rpc::ReadRouter) chooses the master.

use std::time::Duration;

use bytes::Bytes;
use mooseng_env::waits;
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_protocol::rate_limit::Resource;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{convert, pb};
use mooseng_types::{Attributes, Consistency, FileName, FormatVersion, FsError, InodeId};
use prost::Message;

use super::MasterClient;
use super::names::dir_page;
use crate::Result;
use crate::common::interrupt;
use crate::common::types::DirPage;

/// The answer to a follower read.
#[derive(Debug)]
pub(crate) struct FollowerAnswer<T> {
    /// The reply or the refusal.
    pub(crate) result: std::result::Result<T, FsError>,
    /// Until when it may be cached, on the clock that includes suspension.
    pub(crate) until: Duration,
}

/// The outcome of a follower read; `None` if the leader must be asked.
pub(crate) type FollowerRead<T> = Result<Option<FollowerAnswer<T>>>;

/// The reads that a master other than the leader may answer.
#[derive(Clone, Copy)]
pub(crate) struct FollowerReads<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn followers(&self) -> FollowerReads<'_> {
        FollowerReads { masters: self }
    }

    /// Whether masters other than the leader may answer reads.
    pub(crate) fn has_weak_level(&self) -> bool {
        self.identity.consistency != Consistency::Strong
    }

    /// Records a new control connection, whose handshake took `latency`.
    pub(crate) fn note_connected(&self, address: &str, hello: &pb::HelloReply, latency: Duration) {
        if self.has_weak_level() && hello.level_highest >= FormatVersion::REGIONS.raw().into() {
            let is_own_region = !hello.region.is_empty() && hello.region == self.identity.region;
            self.router.lock().reached(address, is_own_region, latency);
        }
    }

    /// Records the log position at the end of a leader's reply.
    pub(super) fn note_log_position(&self, body: Bytes) {
        if self.has_weak_level() {
            self.router.lock().saw(pb::ReplyIndex::decode(body).unwrap_or_default());
        }
    }
}

impl FollowerReads<'_> {
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> FollowerRead<Attributes> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let query = Query::Lookup(pb::LookupRequest { parent: parent.raw(), name, ..Default::default() });
        self.follower_read(&query, |reply: pb::AttrReply| convert::attributes(reply.attr))
    }

    pub(crate) fn get_attr(&self, inode: InodeId) -> FollowerRead<Attributes> {
        let query = Query::GetAttr(pb::GetAttrRequest { inode: inode.raw(), ..Default::default() });
        self.follower_read(&query, |reply: pb::AttrReply| convert::attributes(reply.attr))
    }

    pub(crate) fn readdir(
        &self,
        inode: InodeId,
        cookie: u64,
        entries_max: u32,
        plus: bool,
    ) -> FollowerRead<DirPage<Attributes>> {
        let request =
            pb::ReaddirRequest { inode: inode.raw(), cookie, entries_max, plus, ..Default::default() };
        self.follower_read(&Query::Readdir(request), dir_page)
    }

    pub(crate) fn readlink(&self, inode: InodeId) -> FollowerRead<Bytes> {
        let query = Query::Readlink(pb::ReadlinkRequest { inode: inode.raw() });
        self.follower_read(&query, |reply: pb::ReadlinkReply| Ok(reply.target))
    }

    pub(crate) fn get_xattr(&self, inode: InodeId, name: &[u8]) -> FollowerRead<Bytes> {
        let query =
            Query::GetXattr(pb::GetXattrRequest { inode: inode.raw(), name: Bytes::copy_from_slice(name) });
        self.follower_read(&query, |reply: pb::GetXattrReply| Ok(reply.value))
    }

    pub(crate) fn list_xattr(&self, inode: InodeId) -> FollowerRead<Vec<Bytes>> {
        let query = Query::ListXattr(pb::ListXattrRequest { inode: inode.raw() });
        self.follower_read(&query, |reply: pb::ListXattrReply| Ok(reply.names))
    }

    /// Sends a query to the nearest master that can answer it.
    fn follower_read<R: Message + Default, T>(
        &self,
        query: &Query,
        parse: impl FnOnce(R) -> std::result::Result<T, BadMessage>,
    ) -> FollowerRead<T> {
        // A read must reflect this client's queued operations, so they are sent first. Only an eventual read skips
        // that, because it must not wait for the leader.
        if self.masters.identity.consistency != Consistency::Eventual {
            self.masters.flush_ops()?;
        }
        // An eventual read may ask a master twice: at the `session` level, and again at its own if the master is
        // behind.
        let tries = 2 * self.masters.router.lock().masters();
        for _ in 0..tries {
            let sent = self.masters.clock.unsuspended();
            let Some(address) = self.masters.router.lock().route(sent) else { break };
            let request = self.masters.router.lock().request(&address, query.clone(), sent);
            let result = self.ask_follower(&address, &request);
            let mut router = self.masters.router.lock();
            let now = self.masters.clock.unsuspended();
            match result {
                Some(Ok(reply)) => {
                    let until = now + router.answered(&address, &reply, sent, now);
                    drop(router);
                    let result = match reply.refusal {
                        0 => Ok(parse(R::decode(reply.reply).map_err(|_| BadMessage { field: "reply" })?)?),
                        code => Err(FsError::from_code(code)),
                    };
                    return Ok(Some(FollowerAnswer { result, until }));
                }
                Some(Err(CallError::NotLeader { .. }))
                    if request.consistency() != pb::Consistency::Eventual =>
                {
                    router.redirected(&address, now);
                }
                Some(Err(_)) | None => router.unreachable(&address, now),
            }
            interrupt::check()?;
        }
        Ok(None)
    }

    /// Makes one attempt; `None` if there is no connection to the master.
    fn ask_follower(
        &self,
        address: &str,
        request: &pb::FollowerReadRequest,
    ) -> Option<std::result::Result<pb::FollowerReadReply, CallError>> {
        let mux = self.masters.watch.link(address)?;
        self.masters.throttle().charge(Resource::Requests, 1);
        waits::begin();
        let call = || mux.call(request, &[], self.masters.timers().follower_read());
        Some(self.masters.metrics.pass::<pb::FollowerReadRequest, _>(address, call))
    }
}
