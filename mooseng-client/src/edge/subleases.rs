//! Kernel leases: invalidates what the kernel caches under read leases that have ended.
//!
//! The order is metadata cache, kernel, acknowledgement (docs/design/leases.md). To invalidate a name or a page, the
//! kernel needs a lock that a local program may hold while it waits for the masters, which may in turn wait for this
//! acknowledgement. Only in that case is the acknowledgement sent after invalidating just the attributes.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mooseng_types::InodeId;

use super::beliefs::Beliefs;
use super::workers::Workers;
use crate::foreign::ForeignChanges;
use crate::session::{Ended, IN_FLIGHT};

/// The kernel may cache a reply that was in flight during an invalidation, so the invalidation is repeated after these
/// delays. The last one suffices on a very busy machine.
const AGAIN: [Duration; 4] =
    [Duration::from_millis(1), Duration::from_millis(10), Duration::from_millis(100), IN_FLIGHT];
/// A directory with more names than this is invalidated only the first and the last time.
const NAMES_FEW: usize = 64;
/// A deadlock is suspected once a request has waited this long for the masters and an acknowledgement as long for the
/// kernel.
const DEADLOCKED: Duration = Duration::from_millis(5);
/// Longest delay of an acknowledgement; beyond it, the masters would give up on this client.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of acknowledgements waiting for the kernel. Further ones are dropped, and the masters resend.
const CONFIRMATIONS_MAX: usize = 4096;

/// The kernel's cache of inodes and dentries.
pub(crate) trait KernelCache: std::fmt::Debug + Send + Sync {
    /// Invalidates the attributes, without waiting for programs that change names. This also voids any attribute reply
    /// in flight, so it is done only when needed. Returns whether the kernel knew the inode.
    fn forget_attributes(&self, inode: InodeId) -> bool;
    /// Invalidates a dentry. Waits for programs that are changing the directory.
    fn forget_name(&self, directory: InodeId, name: &[u8]);
    /// Invalidates a directory listing.
    fn forget_list(&self, directory: InodeId);
}

/// The invalidation that an acknowledgement refers to.
pub(super) struct Forgotten {
    /// The inodes that other clients have changed.
    pub(super) inodes: Vec<InodeId>,
    /// Those that are open, whose pages must be dropped.
    pub(super) open: Vec<InodeId>,
    /// Returns how long this client's oldest request has waited for the masters.
    pub(super) longest_wait: Box<dyn Fn() -> Duration + Send>,
}

/// The kernel cache, and the thread that waits for its invalidation.
#[derive(Debug)]
pub(crate) struct Subleases {
    kernel: Arc<dyn KernelCache>,
    pages: Arc<ForeignChanges>,
    worker: Workers,
    /// Number of acknowledgements that the thread has yet to send.
    waiting: Arc<AtomicUsize>,
}

impl Subleases {
    pub(crate) fn start(kernel: Arc<dyn KernelCache>, pages: Arc<ForeignChanges>) -> io::Result<Self> {
        Ok(Self {
            kernel,
            pages,
            worker: Workers::start("confirm", 1, CONFIRMATIONS_MAX)?,
            waiting: Arc::default(),
        })
    }

    /// Acknowledges once the kernel has invalidated everything that the metadata cache has so far. Acknowledgements are
    /// cumulative, so they are sent in request order.
    pub(super) fn confirm(
        &self,
        forgotten: Forgotten,
        beliefs: &Arc<Beliefs>,
        confirm: impl FnOnce() + Send + 'static,
    ) {
        let Forgotten { inodes, open, longest_wait } = forgotten;
        open.iter().for_each(|inode| self.pages.note(*inode));
        let (pass, until) = (beliefs.pass_needed(), beliefs.now() + WAIT_MAX);
        let waiting = self.waiting.load(Ordering::Acquire);
        if waiting == 0 && open.is_empty() && beliefs.await_pass(pass, Duration::ZERO) {
            return confirm();
        }
        if waiting >= CONFIRMATIONS_MAX {
            return;
        }
        self.waiting.fetch_add(1, Ordering::AcqRel);
        let (kernel, pages) = (Arc::clone(&self.kernel), Arc::clone(&self.pages));
        let (beliefs, waiting) = (Arc::clone(beliefs), Arc::clone(&self.waiting));
        // This fails only at shutdown, when the kernel no longer uses its cache.
        self.worker.try_submit(move || {
            while !(beliefs.await_pass(pass, DEADLOCKED) && pages.await_dropped(&open, DEADLOCKED)) {
                if longest_wait() >= DEADLOCKED || beliefs.now() >= until {
                    for inode in inodes {
                        kernel.forget_attributes(inode);
                    }
                    break;
                }
            }
            confirm();
            waiting.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Invalidates ended kernel leases until the client is gone.
    pub(super) fn keep_current(&self, beliefs: &Beliefs) {
        let mut again: [VecDeque<(Duration, Vec<Ended>)>; AGAIN.len()] = Default::default();
        loop {
            let due = again.iter().filter_map(|waiting| waiting.front()).map(|(due, _)| *due).min();
            let Some(ended) = beliefs.next_ended(due) else { return };
            let now = beliefs.now();
            let is_in_flight = |ended: &Ended| now < ended.last_told() + IN_FLIGHT;
            let in_flight = self.forget(ended).into_iter().filter(is_in_flight);
            beliefs.end_pass();
            let (mut next, many): (Vec<Ended>, _) =
                in_flight.partition(|ended| ended.names().count() <= NAMES_FEW);
            let last = AGAIN.len() - 1;
            if !many.is_empty() {
                again[last].push_back((now + AGAIN[last], many));
            }
            for (waiting, after) in again.iter_mut().zip(AGAIN) {
                if !next.is_empty() {
                    waiting.push_back((now + after, next));
                }
                next = Vec::new();
                while let Some((_, ended)) = waiting.pop_front_if(|(due, _)| *due <= now) {
                    next.extend(self.forget(ended));
                }
            }
        }
    }

    /// Invalidates attributes first: a dentry whose attributes must be refetched exposes no stale data.
    fn forget(&self, mut ended: Vec<Ended>) -> Vec<Ended> {
        for ended in ended.iter_mut().filter(|ended| !ended.has_no_attributes) {
            ended.has_no_attributes = self.kernel.forget_attributes(ended.inode);
        }
        for ended in &ended {
            if ended.is_directory() {
                self.kernel.forget_list(ended.inode);
            }
            ended.names().for_each(|name| self.kernel.forget_name(ended.inode, name));
        }
        ended
    }

    pub(super) fn close(&self) {
        self.worker.close();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    use mooseng_env::SystemClock;

    use super::*;
    use crate::lock;

    /// A mock kernel that logs its calls and blocks name invalidation until the directory is unlocked.
    #[derive(Debug)]
    struct Locked {
        unlocked: Mutex<Receiver<()>>,
        say: SyncSender<&'static str>,
    }

    impl KernelCache for Locked {
        fn forget_attributes(&self, inode: InodeId) -> bool {
            inode == InodeId::ROOT || self.say.send("attributes").is_ok()
        }

        fn forget_name(&self, _: InodeId, _: &[u8]) {
            if lock(&self.unlocked).recv().is_ok() {
                self.say.send("name").unwrap();
            }
        }

        fn forget_list(&self, _: InodeId) {}
    }

    /// Returns the order of events when the oldest request has waited for `waited`. The directory is unlocked after the
    /// event `unlock_after`.
    fn order(waited: Duration, unlock_after: &str) -> Vec<&'static str> {
        let beliefs = Arc::new(Beliefs::new(IN_FLIGHT, Arc::new(SystemClock::default())));
        let ((unlock, unlocked), (say, said)) = (sync_channel(1), sync_channel(1000));
        let kernel = Locked { unlocked: Mutex::new(unlocked), say: say.clone() };
        let subleases = Subleases::start(Arc::new(kernel), Arc::default()).unwrap();
        beliefs.sublease_moved(&[(InodeId::ROOT, b"moved")]);
        let says = say.clone();
        let longest_wait = Box::new(move || says.send("waits").map(|()| waited).unwrap());
        let forgotten = Forgotten { inodes: vec![InodeId::from_raw(7)], open: Vec::new(), longest_wait };
        subleases.confirm(forgotten, &beliefs, move || say.send("confirmed").unwrap());
        let (mut order, mut unlock) = (Vec::new(), Some(unlock));
        std::thread::scope(|scope| {
            scope.spawn(|| subleases.keep_current(&beliefs));
            while !(order.contains(&"name") && order.contains(&"confirmed")) {
                let Ok(word) = said.recv_timeout(10 * WAIT_MAX) else { break };
                order.push(word);
                unlock.take_if(|_| word == unlock_after).iter().for_each(|unlock| unlock.send(()).unwrap());
            }
            drop(unlock);
            beliefs.close();
        });
        subleases.close();
        order
    }

    #[test]
    fn a_change_is_confirmed_when_the_kernel_has_forgotten_the_names() {
        let mut order = order(Duration::ZERO, "waits");
        order.retain(|word| *word != "waits");
        assert_eq!(order, ["name", "confirmed"]);
    }

    #[test]
    fn a_confirmation_does_not_wait_for_the_lock_of_a_program_that_waits_for_the_masters() {
        assert_eq!(order(DEADLOCKED, "confirmed"), ["waits", "attributes", "confirmed", "name"]);
    }
}
