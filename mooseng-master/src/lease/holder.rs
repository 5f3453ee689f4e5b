//! The read lease state and pending invalidations of one session.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_protocol::limits::INVALIDATE_MAX;
use mooseng_types::{FileName, InodeId, SessionId};

use super::table::FENCE;
use crate::conn::ConnId;

/// The interval for resending unacknowledged invalidations.
const RESEND_EVERY: Duration = Duration::from_millis(250);
/// The maximum number of names in one message. With more, the client invalidates their entire directories.
const NAMES_MAX: usize = 1024;

/// A session that takes read leases.
#[derive(Debug)]
pub(super) struct Holder {
    /// The lease epoch, which the client increments whenever it gives up all its leases.
    pub(super) epoch: u64,
    /// Whether the read leases of this epoch have ended.
    pub(super) is_over: bool,
    pub(super) until: Duration,
    pub(super) leases: usize,
    /// The unacknowledged invalidations, in order of their numbers.
    pub(super) pending: VecDeque<Invalidation>,
    /// The number of the last invalidation.
    pub(super) last: u64,
    /// The connection, time and highest number of the last message sent.
    sent: Option<(ConnId, Duration, u64)>,
}

/// One invalidation.
#[derive(Debug)]
pub(super) struct Invalidation {
    pub(super) number: u64,
    pub(super) inode: InodeId,
    /// Limits the invalidation to these names and the directory's attributes. If empty, the entire object is
    /// invalidated.
    names: Vec<FileName>,
}

/// An invalidation message for a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct InvalidationBatch {
    pub(crate) session: SessionId,
    pub(crate) epoch: u64,
    /// The number of the last invalidation.
    pub(crate) number: u64,
    pub(crate) inodes: Vec<InodeId>,
    /// The directories among `inodes` whose lease continues, with their changed names.
    pub(crate) changed: BTreeMap<InodeId, Vec<FileName>>,
}

impl Holder {
    pub(super) fn new(epoch: u64, is_over: bool, now: Duration) -> Self {
        let pending = VecDeque::new();
        Self { epoch, is_over, until: now + FENCE, leases: 0, pending, last: 0, sent: None }
    }

    pub(super) fn is_live(&self, now: Duration) -> bool {
        !self.is_over && now < self.until
    }

    /// Queues an invalidation of these names of a directory, or of the entire object if there are none. Returns its
    /// number.
    pub(super) fn invalidate(&mut self, inode: InodeId, names: Vec<FileName>) -> u64 {
        self.last += 1;
        self.pending.push_back(Invalidation { number: self.last, inode, names });
        self.last
    }

    /// Ends all leases of the session.
    pub(super) fn end(&mut self) {
        self.is_over = true;
        self.pending.clear();
    }

    /// Returns the messages to send over the session's connection now.
    pub(super) fn due(
        &mut self,
        session: SessionId,
        conn: ConnId,
        now: Duration,
        rtt: Duration,
    ) -> Vec<InvalidationBatch> {
        let from = match self.sent {
            Some((over, at, up_to)) if over == conn && now.saturating_sub(at) < RESEND_EVERY + rtt => up_to,
            _ => 0,
        };
        let events: Vec<&Invalidation> = self.pending.iter().filter(|it| it.number > from).collect();
        if let Some(last) = events.last() {
            self.sent = Some((conn, now, last.number));
        }
        let batch = |some: &[&Invalidation]| InvalidationBatch {
            session,
            epoch: self.epoch,
            number: some.last().map_or(0, |it| it.number),
            inodes: some.iter().map(|it| it.inode).collect(),
            changed: changed_names(some),
        };
        events.chunks(INVALIDATE_MAX).map(batch).collect()
    }
}

/// Returns the directories in which only some names are invalidated.
fn changed_names(pending: &[&Invalidation]) -> BTreeMap<InodeId, Vec<FileName>> {
    let mut changed = BTreeMap::<InodeId, Vec<FileName>>::new();
    if pending.iter().map(|it| it.names.len()).sum::<usize>() <= NAMES_MAX {
        pending.iter().for_each(|it| changed.entry(it.inode).or_default().extend_from_slice(&it.names));
        pending.iter().filter(|it| it.names.is_empty()).for_each(|it| drop(changed.remove(&it.inode)));
    }
    changed
}
