//! What a metadata operation may use.

use mooseng_meta::MetaState;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, FormatVersion, InodeId, SessionId};

use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::lease::Access;
use crate::service::cells::Cells;
use crate::service::cluster::Cluster;
use crate::service::decoding::{self, inode};
use crate::service::leases::grant::Delegator;
use crate::service::locate::Locator;
use crate::service::outbox::Outbox;
use crate::service::pending::PendingProposals;

/// The sender of an operation, and the state that serves it.
pub(in crate::service) struct Call<'a> {
    pub(in crate::service) cluster: &'a mut Cluster,
    pub(in crate::service) cells: &'a mut Cells,
    pub(in crate::service) pending: &'a PendingProposals,
    pub(in crate::service) out: &'a mut Outbox,
    pub(in crate::service) metrics: &'a RpcMetrics,
    pub(in crate::service) groups: &'a Groups,
    pub(in crate::service) from: &'a Principal,
    pub(in crate::service) conn: ConnId,
    pub(in crate::service) now: Now,
}

impl<'a> Call<'a> {
    /// Checks that the sender may use a session. Only the client that opened it may; knowing its number is not enough.
    pub(in crate::service) fn may_use(&self, session: SessionId) -> Result<(), CallError> {
        let owner = self.cells.get(session.cell()).and_then(|cell| cell.sessions.client(session));
        if owner.is_none_or(|owner| self.from.may_act_for(owner)) {
            return Ok(());
        }
        let error = CallError::Rejected { message: format!("session {session} is another client's") };
        self.metrics.rejections().forbidden(&self.from.name, &error);
        Err(error)
    }

    /// Starts an access to a state, on behalf of this session if the caller may use it.
    pub(in crate::service) fn access<'b>(&'b mut self, state: &'b MetaState, session: u64) -> Access<'b> {
        let cell = state.cell();
        let session = decoding::session(session);
        let may_lease = state.format_version() >= FormatVersion::LEASES
            && session.cell() == cell
            && self.may_use(session).is_ok();
        Access::new(&mut self.cells.state(cell).leases, state, may_lease.then_some(session), self.now)
    }

    /// Whether a session must get an object's true length. Only the chunkservers know the length of a file with an open
    /// tail. While they do not answer, it matters only to the sessions that have the file open. All others get the
    /// committed length without a lease, so that they can list and remove the file.
    pub(in crate::service) fn needs_length(&self, session: u64, object: InodeId) -> bool {
        let Some(cell) = self.cells.get(object.cell()) else {
            return true;
        };
        let session = decoding::session(session);
        // An opener is a session that is still waiting to open the file, so no program of it has the file yet.
        !cell.leases.tails.is_stalled(object)
            || (session.raw() != 0
                && cell.sessions.may_have_open(session, object)
                && !cell.leases.tails.is_opener(object, session))
    }

    /// Whether this master has a state of the cell, and that has reached a format version.
    pub(in crate::service) fn supports(&self, cell: CellId, version: FormatVersion) -> bool {
        self.groups.of(cell).is_ok_and(|group| group.state().format_version() >= version)
    }

    /// Returns the state of a cell, if this master may serve reads of it now.
    pub(in crate::service) fn state_in(&self, cell: CellId) -> Result<&'a MetaState, CallError> {
        let group = self.groups.of(cell)?;
        group.must_serve_reads(self.now.mono)?;
        Ok(group.state())
    }

    /// Returns the state that holds an inode, if this master may serve reads of it now.
    pub(in crate::service) fn state_of(&self, raw: u64) -> Result<&'a MetaState, CallError> {
        self.state_in(inode(raw).cell())
    }

    /// Returns the state that holds an inode, if this master accepts changes to it.
    pub(in crate::service) fn state_to_change(&self, raw: u64) -> Result<&'a MetaState, CallError> {
        let group = self.groups.of_inode(inode(raw))?;
        group.must_take_changes()?;
        Ok(group.state())
    }

    pub(in crate::service) fn delegator(&mut self, cell: CellId) -> Delegator<'_> {
        self.cells.state(cell).delegator(self.cluster, self.pending)
    }

    pub(in crate::service) fn locator<'b>(&'b mut self, state: &'b MetaState, session: u64) -> Locator<'b> {
        let ledger = &self.cells.state(state.cell()).ledger;
        let session = decoding::session(session);
        Locator { cluster: self.cluster, ledger, state, now: self.now, session }
    }
}
