//! The read lease state and pending invalidations of one session. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_protocol::limits::FORGET_MAX;
use mooseng_types::{FileName, InodeId, SessionId};

use super::FENCE;
use crate::conn::ConnId;

/// The interval for resending unacknowledged invalidations.
const AGAIN: Duration = Duration::from_millis(250);
/// The maximum number of names in one message. With more, the client invalidates their entire directories.
const NAMES_MAX: usize = 1024;

/// A session that takes read leases.
#[derive(Debug)]
pub(super) struct Reader {
    /// The lease epoch, which the client increments whenever it gives up all its leases.
    pub(super) epoch: u64,
    /// Whether the read leases of this epoch have ended.
    pub(super) is_over: bool,
    pub(super) until: Duration,
    pub(super) leases: usize,
    /// The unacknowledged invalidations, in order of their numbers.
    pub(super) told: VecDeque<Told>,
    /// The number of the last invalidation.
    pub(super) last: u64,
    /// The connection, time and highest number of the last message sent.
    sent: Option<(ConnId, Duration, u64)>,
}

/// One invalidation.
#[derive(Debug)]
pub(super) struct Told {
    pub(super) number: u64,
    pub(super) inode: InodeId,
    /// Limits the invalidation to these names and the directory's attributes. If empty, the entire object is
    /// invalidated.
    names: Vec<FileName>,
}

/// An invalidation message for a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::desk) struct Forget {
    pub(in crate::desk) session: SessionId,
    pub(in crate::desk) epoch: u64,
    /// The number of the last invalidation.
    pub(in crate::desk) number: u64,
    pub(in crate::desk) inodes: Vec<InodeId>,
    /// The directories among `inodes` whose lease continues, with their changed names.
    pub(in crate::desk) changed: BTreeMap<InodeId, Vec<FileName>>,
}

impl Reader {
    pub(super) fn new(epoch: u64, is_over: bool, now: Duration) -> Self {
        let told = VecDeque::new();
        Self { epoch, is_over, until: now + FENCE, leases: 0, told, last: 0, sent: None }
    }

    pub(super) fn is_live(&self, now: Duration) -> bool {
        !self.is_over && now < self.until
    }

    /// Queues an invalidation of these names of a directory, or of the entire object if there are none. Returns its
    /// number.
    pub(super) fn tell(&mut self, inode: InodeId, names: Vec<FileName>) -> u64 {
        self.last += 1;
        self.told.push_back(Told { number: self.last, inode, names });
        self.last
    }

    /// Ends all leases of the session.
    pub(super) fn end(&mut self) {
        self.is_over = true;
        self.told.clear();
    }

    /// Returns the messages to send over the session's connection now.
    pub(super) fn due(&mut self, session: SessionId, conn: ConnId, now: Duration) -> Vec<Forget> {
        let from = match self.sent {
            Some((over, at, up_to)) if over == conn && now.saturating_sub(at) < AGAIN => up_to,
            _ => 0,
        };
        let news: Vec<&Told> = self.told.iter().filter(|told| told.number > from).collect();
        if let Some(last) = news.last() {
            self.sent = Some((conn, now, last.number));
        }
        let forget = |some: &[&Told]| Forget {
            session,
            epoch: self.epoch,
            number: some.last().map_or(0, |told| told.number),
            inodes: some.iter().map(|told| told.inode).collect(),
            changed: changed_names(some),
        };
        news.chunks(FORGET_MAX).map(forget).collect()
    }
}

/// Returns the directories in which only some names are invalidated.
fn changed_names(told: &[&Told]) -> BTreeMap<InodeId, Vec<FileName>> {
    let mut changed = BTreeMap::<InodeId, Vec<FileName>>::new();
    if told.iter().map(|told| told.names.len()).sum::<usize>() <= NAMES_MAX {
        told.iter().for_each(|told| changed.entry(told.inode).or_default().extend_from_slice(&told.names));
        told.iter().filter(|told| told.names.is_empty()).for_each(|told| drop(changed.remove(&told.inode)));
    }
    changed
}
