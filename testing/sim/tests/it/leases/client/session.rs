//! Maintains a client's session and read leases across leader changes.

use std::time::Duration;

use bytes::Bytes;
use mooseng_client::rpc::RequestIds;
use mooseng_protocol::pb;
use mooseng_types::InodeId;

use super::super::{Bug, TERM};
use super::{Call, CallKind, Client, LeaseScope};

impl Client {
    pub(super) fn under(&self) -> LeaseScope {
        (self.term, self.session, self.cache.epoch())
    }

    pub(super) fn renew(&mut self) {
        let under = self.under();
        let (epoch, lists) = (under.2, self.listed_under != Some(under));
        let directories = self.delegated_ops.directories().into_iter().map(InodeId::raw);
        let delegated: Vec<u64> =
            directories.filter(|_| lists && self.bug != Some(Bug::HideDelegation)).collect();
        self.must_resume = false;
        let (kind, begun) = (CallKind::Resume { under }, self.timestamp());
        self.send(kind, begun, move |meta| pb::ResumeSessionRequest {
            session: meta.session,
            list_follows: lists,
            read_epoch: epoch,
            delegated: delegated.clone(),
            ..Default::default()
        });
    }

    pub(super) fn open(&mut self, read_epoch: u64) {
        let client_id = Bytes::from(vec![self.number as u8 + 1; 16]);
        let (kind, begun) = (CallKind::Open, self.timestamp());
        self.send(kind, begun, move |_| pb::OpenSessionRequest {
            client_id: client_id.clone(),
            read_epoch,
            ..Default::default()
        });
    }

    pub(super) fn expired(&mut self, call: Call) {
        let is_current = call.session == self.session;
        match call.what {
            CallKind::Resume { .. } => {}
            CallKind::Op(op) if call.in_doubt && op.is_change() => self.seen.done = Some(None),
            _ if is_current => self.awaiting_session.push(call),
            _ => self.send_renumbered(call),
        }
        if is_current && !self.is_in_flight(|what| *what == CallKind::Open) {
            self.open(0);
        }
    }

    pub(super) fn opened(&mut self, call: &Call, reply: &pb::OpenSessionReply) {
        let is_first = self.session == 0;
        (self.session, self.ids) = (reply.session, RequestIds::default());
        if is_first {
            let (epoch, now) = (self.cache.epoch(), self.timestamp());
            let term = reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into()));
            self.cache.renewed(epoch, call.asked.at, term, now.stamp);
            return self.send(CallKind::Reserve, now, |meta| pb::ReserveInodesRequest { meta: Some(meta) });
        }
        std::mem::take(&mut self.awaiting_session).into_iter().for_each(|call| self.send_renumbered(call));
    }

    pub(super) fn connected(&mut self, is_other: bool) {
        self.must_resume = true;
        self.term += u64::from(is_other);
        self.calls.retain(|_, call| !matches!(call.what, CallKind::Resume { .. }));
        self.calls.values_mut().for_each(|call| call.in_doubt = true);
        let numbers: Vec<u64> = self.calls.keys().copied().collect();
        numbers.into_iter().for_each(|number| self.transmit(number));
    }

    /// Handles the reply to a renewal sent under this leader, session and epoch.
    pub(super) fn resumed(&mut self, under: LeaseScope, sent: Duration, reply: &pb::ResumeSessionReply) {
        let mut term = reply.read_lease_ms.map(|ms| Duration::from_millis(ms.into()));
        if self.bug == Some(Bug::KeepExpired) {
            term = Some(TERM);
        }
        let now = self.timestamp();
        self.listed_under = Some(under);
        if self.cache.renewed(under.2, sent, term, now.stamp) {
            self.renew();
        }
    }
}
