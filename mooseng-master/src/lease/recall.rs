//! Recalls leases: queues and resends invalidations, and tracks their acknowledgements.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::{FileName, InodeId, SessionId};

use super::holder::Invalidation;
use super::pushes::{Part, Written};
use super::{InvalidationBatch, LeaseTable, Rights, Waits};
use crate::conn::ConnId;

impl LeaseTable {
    /// Invalidates the objects and names that an entry changed. `by` is the requesting session, if any; it keeps its
    /// read leases, because the reply updates it.
    pub(crate) fn changed(
        &mut self,
        inodes: &[InodeId],
        names: &[(InodeId, FileName)],
        written: impl Fn() -> Option<Written>,
        by: Option<SessionId>,
        now: Duration,
    ) -> Waits {
        let mut waits = Waits::default();
        if inodes.is_empty() {
            // No cached state was replaced.
            return waits;
        }
        let mut notified = BTreeSet::new();
        for &inode in inodes {
            let is_held =
                |holders: &Vec<(SessionId, u64)>| holders.iter().any(|(holder, _)| Some(*holder) != by);
            // An inode may be listed twice, and its holders are notified only once.
            if self.holders.get(&inode).is_some_and(is_held) && !notified.contains(&inode) {
                notified.insert(inode);
                self.invalidate_holders(inode, names, &written, by, now);
            }
            // Also wait for sessions that lost their lease to an earlier change and may not know it yet.
            for (session, epoch, number) in
                self.unacknowledged(inode, now).filter(|(session, ..)| Some(*session) != by)
            {
                waits.add_ack(session, epoch, number);
            }
        }
        self.wait_for_inherited(&mut waits, by, now);
        debug_assert_eq!(self.validate_change(inodes, by, &waits, now), Ok(()));
        waits
    }

    /// Sends all holders of an object except `by` the names that changed, or recalls their read leases.
    fn invalidate_holders(
        &mut self,
        inode: InodeId,
        names: &[(InodeId, FileName)],
        written: impl Fn() -> Option<Written>,
        by: Option<SessionId>,
        now: Duration,
    ) {
        let Some(holders) = self.holders.get_mut(&inode) else { return };
        let pushed = self.pushes.part(inode, names, written(), holders.len(), now);
        let is_recalled = pushed == Part::Whole;
        let mut is_notified = false;
        // Each other holder is sent an invalidation. It stays listed only if its lease is valid and is not recalled.
        holders.retain(|&(session, epoch)| {
            if Some(session) == by {
                return true;
            }
            let Some(client) = self.clients.get_mut(&session).filter(|client| client.epoch == epoch) else {
                return false;
            };
            if !client.is_live(now) {
                client.end();
                self.unresponsive.push(session);
                return false;
            }
            is_notified = true;
            self.invalidations += 1;
            if is_recalled {
                client.leases = client.leases.saturating_sub(1);
            }
            self.unacknowledged.insert((inode, session), client.invalidate(inode, pushed.clone()));
            !is_recalled
        });
        if holders.is_empty() {
            self.holders.remove(&inode);
        }
        if is_notified {
            self.directory_backoff.extend(inode, now);
        }
        if is_notified && is_recalled {
            self.cache_backoff.add(inode, now);
        }
    }

    /// Recalls the whole lease of the session that holds the buffer `rights` on an inode, and adds the acknowledgement
    /// to `waits`.
    pub(super) fn recall_delegation(
        &mut self,
        session: SessionId,
        rights: Rights,
        inode: InodeId,
        now: Duration,
        waits: &mut Waits,
    ) {
        let Some(client) = self.clients.get_mut(&session) else { return };
        if !client.is_live(now) {
            // The holder must start a new epoch, which ends its delegations.
            client.end();
            self.unresponsive.push(session);
            self.delegations.remove_session(session);
            return;
        }
        // Data rights and reclaimed rights are not granted a second time, so they need no back-off.
        if rights.intersects(Rights::BUFFER_ATTRIBUTES) {
            self.file_backoff.add(inode, now);
        } else if rights == Rights::BUFFER_ENTRIES {
            self.directory_backoff.add(inode, now);
        }
        let epoch = client.epoch;
        // A recall that is on its way serves this request too.
        let pending = self.unacknowledged.get(&(inode, session)).copied();
        let awaited = if pending.is_some() { pending } else { self.recall(session, inode) };
        if let Some(number) = awaited {
            waits.add_ack(session, epoch, number);
        }
    }

    /// Recalls only the delegation of a directory that `reader` wants to read, if `is_worth_it`. The holder gets a push
    /// without names, which ends its right to buffer and leaves it its read lease. The conflict check then waits for that.
    pub(super) fn downgrade_directory(
        &mut self,
        directory: InodeId,
        reader: Option<SessionId>,
        now: Duration,
        is_worth_it: impl FnOnce() -> bool,
    ) {
        let Some((holder, Rights::BUFFER_ENTRIES)) = self.delegations.get(directory, now) else { return };
        if Some(holder) == reader || self.unacknowledged.contains_key(&(directory, holder)) {
            return;
        }
        let Some(client) = self.clients.get_mut(&holder) else { return };
        // Later changes are pushed only to the sessions that are listed here.
        let has_read_lease =
            self.holders.get(&directory).is_some_and(|holders| holders.contains(&(holder, client.epoch)));
        if client.is_live(now) && has_read_lease && is_worth_it() {
            self.invalidations += 1;
            let number = client.invalidate(directory, Part::Names(Vec::new()));
            self.unacknowledged.insert((directory, holder), number);
        }
    }

    /// Recalls a session's lease on an inode. Returns the number of the invalidation.
    fn recall(&mut self, session: SessionId, inode: InodeId) -> Option<u64> {
        let client = self.clients.get_mut(&session)?;
        if let Some(holders) = self.holders.get_mut(&inode) {
            let before = holders.len();
            holders.retain(|(other, _)| *other != session);
            client.leases = client.leases.saturating_sub(before - holders.len());
        }
        self.invalidations += 1;
        let number = client.invalidate(inode, Part::Whole);
        self.unacknowledged.insert((inode, session), number);
        Some(number)
    }

    /// Recalls the files whose commits were pushed to a session in the invalidations up to `number`, except the
    /// `watched` inodes. The lease cannot just be dropped, because the session may have been granted it again
    /// meanwhile.
    pub(crate) fn recall_unwatched(&mut self, session: SessionId, epoch: u64, number: u64, watched: &[u64]) {
        let Some(client) = self.clients.get(&session).filter(|client| client.epoch == epoch) else { return };
        let pushed = client.pending.iter().take_while(|recall| recall.number <= number);
        let pushed: BTreeSet<InodeId> = pushed
            .filter(|recall| matches!(recall.part, Part::Written(_)))
            .map(|recall| recall.inode)
            .collect();
        for inode in pushed.into_iter().filter(|inode| !watched.contains(&inode.raw())) {
            self.recall(session, inode);
        }
    }

    /// Returns the sessions with an unacknowledged invalidation of an object, each with its epoch and the number to
    /// acknowledge.
    pub(super) fn unacknowledged(
        &self,
        inode: InodeId,
        now: Duration,
    ) -> impl Iterator<Item = (SessionId, u64, u64)> {
        let all = (inode, SessionId::from_raw(0))..=(inode, SessionId::from_raw(u64::MAX));
        self.unacknowledged.range(all).filter_map(move |(&(_, session), &number)| {
            let client = self.clients.get(&session).filter(|client| client.is_live(now))?;
            Some((session, client.epoch, number))
        })
    }

    /// Makes `waits` include the leases that sessions other than `by` may still hold from an earlier leader.
    pub(super) fn wait_for_inherited(&self, waits: &mut Waits, by: Option<SessionId>, now: Duration) {
        // No session has the number 0, so that number exempts none.
        let by = by.unwrap_or(SessionId::from_raw(0));
        waits.inherited = self.has_inherited(by, now).then_some(by);
    }

    /// Returns the waits for the leases that an earlier leader has granted.
    pub(crate) fn waits_for_inherited(&self, now: Duration) -> Waits {
        let mut waits = Waits::default();
        self.wait_for_inherited(&mut waits, None, now);
        waits
    }

    /// Returns the waits for a repeated reply. The first reply may still be waiting, and for which sessions is unknown.
    /// The repeated one therefore waits for all pending invalidations of the other sessions.
    pub(crate) fn waits_for_retry(&self, by: Option<SessionId>, now: Duration) -> Waits {
        let mut waits = Waits::default();
        let waiting = self
            .clients
            .iter()
            .filter(|(session, client)| Some(**session) != by && !client.pending.is_empty());
        waits.acks = waiting.map(|(session, client)| (*session, client.epoch, client.last)).collect();
        self.wait_for_inherited(&mut waits, by, now);
        waits
    }

    /// Whether everything in `waits` has been acknowledged or has expired.
    pub(crate) fn is_satisfied(&self, waits: &Waits, now: Duration) -> bool {
        self.blockers(waits, now).next().is_none()
            && waits.tails.iter().all(|wait| self.tails.has_ended(wait))
    }

    /// Iterates over the sessions for which `waits` still waits.
    pub(crate) fn blockers(&self, waits: &Waits, now: Duration) -> impl Iterator<Item = SessionId> {
        // An invalidation is settled once it has left the session's queue, or the session's epoch has ended or expired.
        let is_acknowledged = move |&(session, epoch, number): &(SessionId, u64, u64)| {
            let client =
                self.clients.get(&session).filter(|client| client.epoch == epoch && client.is_live(now));
            client.and_then(|client| client.pending.front()).is_none_or(|first| first.number > number)
        };
        let silent = waits.acks.iter().filter(move |ack| !is_acknowledged(ack)).map(|(session, ..)| *session);
        silent.chain(waits.inherited.into_iter().flat_map(move |except| self.earlier_holders(except, now)))
    }

    /// Returns the invalidations to send now. `conn` maps a session to its connection.
    pub(crate) fn due(
        &mut self,
        now: Duration,
        conn: impl Fn(SessionId) -> Option<ConnId>,
    ) -> Vec<(ConnId, InvalidationBatch)> {
        let mut due = Vec::new();
        for (&session, client) in self.clients.iter_mut().filter(|(_, client)| !client.pending.is_empty()) {
            // Its leases have expired. Without this, a dead client would be sent invalidations forever.
            if !client.is_live(now) {
                client.end();
                self.unresponsive.push(session);
                continue;
            }
            let Some(conn) = conn(session) else { continue };
            due.extend(client.due(session, conn, now, self.rtt).into_iter().map(|batch| (conn, batch)));
        }
        due
    }

    /// Returns the sessions whose read leases expired without a response since the last call.
    pub(crate) fn take_unresponsive(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.unresponsive)
    }

    /// Returns the objects with unacknowledged invalidations. A session may have them open, and reports that in its
    /// acknowledgement.
    pub(crate) fn awaited(&self) -> BTreeSet<InodeId> {
        self.clients.values().flat_map(|client| client.pending.iter().map(|recall| recall.inode)).collect()
    }

    /// Records an acknowledgement of all invalidations up to this number.
    #[cfg(test)]
    pub(crate) fn acknowledge(&mut self, session: SessionId, epoch: u64, number: u64) {
        self.acknowledge_retaining(session, epoch, number, &[]);
    }

    /// Records an acknowledgement of all invalidations up to `number`. The session keeps the right to buffer the
    /// content of the `retained` files, so a request for one of them recalls it again and goes on waiting.
    pub(crate) fn acknowledge_retaining(
        &mut self,
        session: SessionId,
        epoch: u64,
        number: u64,
        retained: &[InodeId],
    ) {
        if let Some(client) = self.clients.get_mut(&session).filter(|client| client.epoch == epoch) {
            while let Some(Invalidation { inode, .. }) =
                client.pending.pop_front_if(|first| first.number <= number)
            {
                if self.unacknowledged.get(&(inode, session)).is_some_and(|last| *last <= number) {
                    self.unacknowledged.remove(&(inode, session));
                }
                let released =
                    if retained.contains(&inode) { Rights::BUFFER_ATTRIBUTES } else { Rights::BUFFER };
                self.delegations.remove(session, inode, released);
            }
        }
    }
}
