//! A report of this master's state for monitoring. The event loop only copies; another thread interprets it.

use bytes::Bytes;
use mooseng_meta::LockUsage;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_types::CellId;

use super::Service;
use super::action::{Action, Envelope};
use super::dispatch::dispatch;
use crate::conn::ConnId;
use crate::group::{Group, Groups, Now};
use crate::lease::LeaseCounts;
use crate::lock::LockCounts;

/// The state of a master at one moment. Raft and leases are those of the root cell.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) now_unix_s: u64,
    pub(crate) leads: bool,
    pub(crate) has_leader: bool,
    pub(crate) term: u64,
    pub(crate) last_index: u64,
    pub(crate) commit_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) leases: LeaseCounts,
    /// Recalls of chunk write leases: outstanding, and begun since the start.
    pub(crate) write_recalls: (usize, u64),
    /// Requests and replies that wait for a recall.
    pub(crate) waiting: usize,
    /// File locks: what is held, the number of waiters, and the counters.
    pub(crate) locks: (LockUsage, usize, LockCounts),
    /// The encoded replies to the requests of `mooseng health`. Only a leader that may serve reads has all of them.
    pub(crate) status: Option<Vec<u8>>,
    pub(crate) chunks: Option<Vec<u8>>,
    pub(crate) classes: Option<Vec<u8>>,
    pub(crate) regions: Option<Vec<u8>>,
    /// The encoded cell map, which every master has.
    pub(crate) cells: Option<Vec<u8>>,
    /// The cells that this master leads.
    pub(crate) led: Vec<CellId>,
}

impl Service {
    /// Returns a report. It changes nothing, and does not count in the RPC metrics.
    pub(crate) fn report(&mut self, groups: &mut Groups, now: Now) -> Report {
        let from = Principal::internal(Role::Admin, "metrics");
        let mut ask = |kind: u16| {
            // These requests have empty bodies, and are answered at once.
            let header = Header { kind, ..Header::default() };
            let envelope =
                Envelope { from: &from, conn: ConnId::Facade(u64::MAX), header, cell: CellId::ROOT, now };
            match dispatch(self, groups, envelope, Bytes::new()) {
                Ok(Action::Reply(reply)) => Some(reply),
                _ => None,
            }
        };
        let status = ask(pb::ClusterStatusRequest::KIND);
        let chunks = ask(pb::ChunkHealthRequest::KIND);
        let classes = ask(pb::ListClassesRequest::KIND);
        let regions = ask(pb::ListRegionsRequest::KIND);
        let cells = ask(pb::ListCellsRequest::KIND);
        let group = groups.root();
        let node = groups.root().node();
        let cell = self.cell(group.cell());
        Report {
            now_unix_s: u64::try_from(now.wall.timespec().0).unwrap_or(0),
            leads: group.leads(),
            has_leader: node.leader().is_some(),
            term: node.term(),
            last_index: node.last_index(),
            commit_index: node.commit_index(),
            applied_index: group.state().applied_index(),
            leases: cell.leases.counts(now.mono),
            write_recalls: cell.recalls.counts(),
            locks: (
                group.state().session_table().locks().total(),
                cell.arbiter.waiting(),
                cell.arbiter.counts,
            ),
            waiting: cell.waiters.replies.len() + cell.waiters.requests.len() + cell.parked.requests.len(),
            status,
            chunks,
            classes,
            regions,
            cells,
            led: groups.iter().filter(|group| group.leads()).map(Group::cell).collect(),
        }
    }
}
