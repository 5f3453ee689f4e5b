//! The read lease state and pending invalidations of one session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::limits::INVALIDATE_MAX;
use mooseng_types::{FileName, InodeId, SessionId};

use super::pushes::{Part, Written};
use super::term::FENCE;
use crate::conn::ConnId;

/// The interval for resending unacknowledged invalidations.
const RESEND_EVERY: Duration = Duration::from_millis(250);
/// The maximum number of names and ranges in one message. The client invalidates further objects entirely.
const PARTS_MAX: usize = 1024;

/// A session that takes read leases.
#[derive(Debug)]
pub(super) struct Holder {
    /// The lease epoch, which the client increments whenever it gives up all its leases.
    pub(super) epoch: u64,
    /// Whether the read leases of this epoch have ended.
    pub(super) is_over: bool,
    /// When the leases expire by the leader's clock, unless the session renews them.
    pub(super) until: Duration,
    /// The number of its read leases.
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
    pub(super) part: Part,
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
    /// The commits of the files among `inodes` whose lease continues.
    pub(crate) commits: Vec<Arc<Written>>,
}

impl Holder {
    pub(super) fn new(epoch: u64, is_over: bool, now: Duration) -> Self {
        let pending = VecDeque::new();
        Self { epoch, is_over, until: now + FENCE, leases: 0, pending, last: 0, sent: None }
    }

    pub(super) fn is_live(&self, now: Duration) -> bool {
        !self.is_over && now < self.until
    }

    /// Queues an invalidation and returns its number.
    pub(super) fn invalidate(&mut self, inode: InodeId, part: Part) -> u64 {
        self.last += 1;
        self.pending.push_back(Invalidation { number: self.last, inode, part });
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
        // A message may have been lost, so all are sent again on a new connection or after a while.
        let sent_up_to = match self.sent {
            Some((sent_on, sent_at, number))
                if sent_on == conn && now.saturating_sub(sent_at) < RESEND_EVERY + rtt =>
            {
                number
            }
            _ => 0,
        };
        let unsent: Vec<&Invalidation> =
            self.pending.iter().filter(|recall| recall.number > sent_up_to).collect();
        if let Some(last) = unsent.last() {
            self.sent = Some((conn, now, last.number));
        }
        unsent
            .chunks(INVALIDATE_MAX)
            .map(|batch| InvalidationBatch::new(session, self.epoch, batch))
            .collect()
    }
}

impl InvalidationBatch {
    fn new(session: SessionId, epoch: u64, pending: &[&Invalidation]) -> Self {
        let mut changed = BTreeMap::<InodeId, Vec<FileName>>::new();
        let mut commits = Vec::new();
        // The inodes that the client must invalidate entirely, because that was asked for or their parts do not fit.
        let mut whole = BTreeSet::new();
        let mut parts = 0;
        for recall in pending {
            match &recall.part {
                Part::Names(names) if parts + names.len() <= PARTS_MAX => {
                    parts += names.len();
                    changed.entry(recall.inode).or_default().extend_from_slice(names);
                }
                // The commit itself counts as one part, besides its ranges.
                Part::Written(written) if parts + written.ranges.len() < PARTS_MAX => {
                    parts += written.ranges.len() + 1;
                    commits.push(Arc::clone(written));
                }
                _ => drop(whole.insert(recall.inode)),
            }
        }
        changed.retain(|directory, _| !whole.contains(directory));
        commits.retain(|commit| !whole.contains(&commit.attr.inode));
        let number = pending.last().map_or(0, |recall| recall.number);
        let inodes = pending.iter().map(|recall| recall.inode).collect();
        Self { session, epoch, number, inodes, changed, commits }
    }
}
