//! One session that takes read leases, and what it has been told to forget. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_protocol::limits::FORGET_MAX;
use mooseng_types::{FileName, InodeId, SessionId};

use super::FENCE;
use crate::conn::ConnId;

/// What was not confirmed is told again after this time.
const AGAIN: Duration = Duration::from_millis(250);
/// Names in one message. With more, the client forgets their directories as a whole.
const NAMES_MAX: usize = 1024;

/// A session that takes read leases.
#[derive(Debug)]
pub(super) struct Reader {
    /// The client counts how often it has given up all that it had.
    pub(super) epoch: u64,
    /// Read leases of this epoch are over.
    pub(super) is_over: bool,
    pub(super) until: Duration,
    pub(super) leases: usize,
    /// What it has not confirmed, in the order of the numbers.
    pub(super) told: VecDeque<Told>,
    /// The number of the last one.
    pub(super) last: u64,
    /// Over which connection the last one was sent, when, and up to which number.
    sent: Option<(ConnId, Duration, u64)>,
}

/// One thing to forget.
#[derive(Debug)]
pub(super) struct Told {
    pub(super) number: u64,
    pub(super) inode: InodeId,
    /// Only these names of a directory, and its attributes; without any, everything.
    names: Vec<FileName>,
}

/// What a session is to forget.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::desk) struct Forget {
    pub(in crate::desk) session: SessionId,
    pub(in crate::desk) epoch: u64,
    /// Of the last object.
    pub(in crate::desk) number: u64,
    pub(in crate::desk) inodes: Vec<InodeId>,
    /// Directories among them on which the lease goes on, with the names that have changed.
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

    /// Has it forget these names of a directory, or without any the whole object. Returns the number of that.
    pub(super) fn tell(&mut self, inode: InodeId, names: Vec<FileName>) -> u64 {
        self.last += 1;
        self.told.push_back(Told { number: self.last, inode, names });
        self.last
    }

    /// Nothing that it has counts any more.
    pub(super) fn end(&mut self) {
        self.is_over = true;
        self.told.clear();
    }

    /// What is to be sent over its connection now.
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

/// The directories of which nothing but some names is to be forgotten.
fn changed_names(told: &[&Told]) -> BTreeMap<InodeId, Vec<FileName>> {
    let mut changed = BTreeMap::<InodeId, Vec<FileName>>::new();
    if told.iter().map(|told| told.names.len()).sum::<usize>() <= NAMES_MAX {
        told.iter().for_each(|told| changed.entry(told.inode).or_default().extend_from_slice(&told.names));
        told.iter().filter(|told| told.names.is_empty()).for_each(|told| drop(changed.remove(&told.inode)));
    }
    changed
}
