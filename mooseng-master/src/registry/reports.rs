//! Takes in the chunkservers' reports, a few full ones at a time, and answers queries about the reported copies.

use std::ops::Range;
use std::time::Duration;

use mooseng_types::{ChunkId, ReplicaId, ServerId};

use super::{Copy, KnownServer, Registry, Report};

/// The servers that send full reports at once. Every other request may wait for one page of each.
const REPORTING_MAX: usize = 8;
/// A server counts toward that limit for this long after a page, so that slow links hold up no other server.
const PAGE_WITHIN: Duration = Duration::from_millis(250);
/// Full reports count as over once no page has arrived for this long. It spans the interval between heartbeats.
const REPORTS_OVER_AFTER: Duration = Duration::from_secs(2);

impl KnownServer {
    fn is_reporting(&self, now: Duration, within: Duration) -> bool {
        self.owes_report() && self.reporting_at.is_some_and(|at| now.saturating_sub(at) < within)
    }
}

impl Registry {
    /// Whether a server may send reports now; a new admission is recorded. One that has to wait asks again with its
    /// next heartbeat. Once a server has reported, its changes must always arrive.
    pub(crate) fn admit_reports(&mut self, id: ServerId, now: Duration) -> bool {
        if self.servers.get(&id).is_none_or(|server| server.reported || server.reporting_at.is_some()) {
            return true;
        }
        let reporting = self.servers.values().filter(|server| server.is_reporting(now, PAGE_WITHIN)).count();
        if reporting >= REPORTING_MAX {
            return false;
        }
        let Some(server) = self.servers.get_mut(&id) else { return false };
        server.reporting_at = Some(now);
        true
    }

    /// Whether full reports are arriving, or will shortly.
    pub(crate) fn is_receiving_reports(&self, now: Duration) -> bool {
        let waits = |server: &KnownServer| server.owes_report() && server.reporting_at.is_none();
        let is_due = |server: &KnownServer| waits(server) || server.is_reporting(now, REPORTS_OVER_AFTER);
        self.servers.values().any(|server| server.is_up(now) && is_due(server))
    }

    /// Applies a report that arrived at `now`. Without a time, it is no sign of life. Returns `false` if the server is
    /// unknown.
    pub(crate) fn receive(&mut self, id: ServerId, report: &Report, now: Option<Duration>) -> bool {
        let Some(server) = self.servers.get_mut(&id) else { return false };
        // A page of a full report counts as a heartbeat, because earlier releases send none meanwhile. With regions
        // every report does, because a long link holds heartbeats back.
        if let Some(now) = now
            && (report.full || !self.links.is_empty())
        {
            server.heard = Some(now);
        }
        if report.full {
            if !server.coverage.is_arriving() {
                self.copies.begin_report(id);
            }
            server.coverage.page(report.last);
            server.reporting_at = now;
        }
        for (replica, copy) in &report.copies {
            self.copies.set(id, *replica, Some(*copy));
            if !report.full {
                server.confirmed.remove(replica);
            }
        }
        if report.full && report.last {
            self.copies.end_report(id);
            server.reported = true;
        }
        for replica in &report.lost {
            self.copies.set(id, *replica, None);
            let was_being_deleted = server.deleting.remove(replica);
            if was_being_deleted {
                server.confirmed.insert(*replica);
            }
        }
        self.follow_damage(id);
        true
    }

    /// Discards all reports, because another leader may decide deletions without this master.
    pub(crate) fn discard_reports(&mut self) {
        self.copies.clear(&mut self.deferred_drops);
        for server in self.servers.values_mut() {
            server.reported = false;
            server.reporting_at = None;
            server.deleting.clear();
            self.deferred_drops.add(std::mem::take(&mut server.confirmed).into_iter().map(drop));
        }
    }

    /// Returns the reported replicas of a chunk, in server order: full copies with index 0, and shards.
    #[must_use]
    pub fn replicas(&self, chunk: ChunkId) -> Vec<(ServerId, u8, Copy)> {
        self.copies.of(chunk).collect()
    }

    /// Returns what a server has reported of a replica.
    #[must_use]
    #[doc(hidden)]
    pub fn copy(&self, id: ServerId, replica: ReplicaId) -> Option<Copy> {
        let mut replicas = self.copies.of(replica.chunk());
        replicas.find(|(on, index, _)| (*on, *index) == (id, replica.index())).map(|(.., copy)| copy)
    }

    /// Whether a server has reported its full copy of a chunk as in doubt.
    pub(crate) fn has_in_doubt(&self, id: ServerId, chunk: ChunkId) -> bool {
        self.copy(id, ReplicaId::full_copy(chunk)).is_some_and(|copy| copy.in_doubt)
    }

    /// Returns the number of a server's reported replicas.
    pub(crate) fn count_replicas(&self, id: ServerId) -> u64 {
        self.copies.count(id)
    }

    /// Returns the first replicas among `chunks` that are on `server`, or on any server, and the chunk at which the
    /// search goes on. The work is bounded, so it may return fewer than `limit` chunks although more follow.
    pub(crate) fn search_replicas(
        &self,
        server: Option<ServerId>,
        chunks: Range<ChunkId>,
        limit: usize,
    ) -> (Vec<ReplicaId>, ChunkId) {
        self.copies.search(server, chunks, limit)
    }

    /// Returns up to `limit` of a server's replicas after `after`, in order. It may search all reported copies.
    #[must_use]
    pub fn replicas_of(&self, id: ServerId, after: Option<ReplicaId>, limit: usize) -> Vec<ReplicaId> {
        let mut from = after.map_or(ChunkId::from_raw(0), ReplicaId::chunk);
        let end = ChunkId::from_raw(u64::MAX);
        let mut replicas = Vec::new();
        while from < end && replicas.len() < limit {
            let (found, next) = self.search_replicas(Some(id), from..end, limit);
            replicas.extend(found.into_iter().filter(|replica| Some(*replica) > after));
            from = next;
        }
        replicas.truncate(limit);
        replicas
    }
}
