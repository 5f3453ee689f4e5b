//! Kernel leases: invalidates what the kernel caches under read leases that have ended.
//!
//! The order is metadata cache, kernel, acknowledgement (docs/design/leases.md). To invalidate a name or a page, the
//! kernel needs a lock that a local program may hold while it waits for the masters, which may in turn wait for this
//! acknowledgement. Only in that case is the acknowledgement sent *early*, after invalidating just the attributes.
//!
//! The invalidator thread works in numbered *passes*. Each invalidates the kernel leases that had ended when it began.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mooseng_types::InodeId;
use parking_lot::Mutex;

use super::SharedCache;
use crate::pure::cache::{EndedLease, IN_FLIGHT};
use crate::runtime::failure::Failure;
use crate::runtime::stale_pages::StalePages;
use crate::runtime::workers::Workers;

/// The kernel may cache a reply that was in flight during an invalidation, so the invalidation is repeated after these
/// delays. The last one suffices on a very busy machine.
const REPEAT_DELAYS: [Duration; 4] =
    [Duration::from_millis(1), Duration::from_millis(10), Duration::from_millis(100), IN_FLIGHT];
/// A directory with more names than this is invalidated only the first and the last time.
const NAMES_FEW: usize = 64;
/// A deadlock is suspected once a request has waited this long for the masters and an acknowledgement as long for the
/// kernel.
const DEADLOCKED: Duration = Duration::from_millis(5);
/// The same for pages, in multiples of that time. They seldom cause a deadlock, and stale ones give wrong bytes.
const PAGES_PATIENCE: u32 = 40;
/// Longest delay of an acknowledgement; beyond it, the masters would give up on this client.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of acknowledgements waiting for the kernel. Further ones are dropped, and the masters resend.
const ACKS_MAX: usize = 4096;

/// The kernel's cache of inodes and dentries.
pub(crate) trait KernelCache: std::fmt::Debug + Send + Sync {
    /// Invalidates the attributes, without waiting for programs that change names. This also voids any attribute reply
    /// in flight, so it is done only when needed. Returns whether the kernel knew the inode.
    fn invalidate_attributes(&self, inode: InodeId) -> bool;
    /// Invalidates a dentry. Waits for programs that are changing the directory.
    fn invalidate_name(&self, directory: InodeId, name: &[u8]);
    /// Invalidates a directory listing.
    fn invalidate_listing(&self, directory: InodeId);
    /// Raises a file's length, but not beyond its `size` at that moment. Waits for readers of its last page.
    fn extend(&self, inode: InodeId, length: u64, size: &dyn Fn() -> u64);
}

/// The invalidation that an acknowledgement refers to.
pub(crate) struct RecalledInodes {
    /// The inodes that other clients have changed.
    pub(crate) inodes: Vec<InodeId>,
    /// Those whose pages are being dropped.
    pub(crate) open: Vec<InodeId>,
    /// Returns how long this client's oldest request has waited for the masters.
    pub(crate) longest_wait: Box<dyn Fn() -> Duration + Send>,
}

/// The latest acknowledgement that did not wait for the kernel's dentries.
#[derive(Debug, Default)]
struct EarlyAck {
    /// The pass that invalidates them.
    pass: u64,
    /// Until when a request may arrive that has used one of them before that pass ended.
    until: Duration,
}

/// The kernel cache, and the thread that waits for its invalidation.
#[derive(Debug)]
pub(crate) struct KernelLeases {
    kernel: Arc<dyn KernelCache>,
    pages: Arc<StalePages>,
    worker: Workers,
    /// Number of acknowledgements that the thread has yet to send.
    waiting: Arc<AtomicUsize>,
    early_ack: Arc<Mutex<EarlyAck>>,
}

impl KernelLeases {
    pub(crate) fn start(kernel: Arc<dyn KernelCache>, pages: Arc<StalePages>) -> io::Result<Self> {
        let failure = Arc::<Failure>::default();
        failure.abort_on_panic();
        let worker = Workers::new("ack", 1, ACKS_MAX, &failure);
        worker.keep_one()?;
        Ok(Self { kernel, pages, worker, waiting: Arc::default(), early_ack: Arc::default() })
    }

    /// Whether the kernel may have reached an object through a name whose removal has returned on another client.
    pub(crate) fn may_have_stale_names(&self, meta_cache: &SharedCache) -> bool {
        let early_ack = self.early_ack.lock();
        !meta_cache.has_pass_ended(early_ack.pass) || meta_cache.now() < early_ack.until
    }

    /// Raises the kernel's length of a file to `before`, the length before its old pages were dropped: the old last page
    /// would show zeros behind the old end. An invalidation is not enough, because `copy_file_range`, `sendfile` and page
    /// faults use the length without refreshing it.
    pub(crate) fn raise_length(&self, inode: InodeId, before: u64, length: impl Fn() -> u64) {
        self.kernel.extend(inode, before, &length);
        if length() < before {
            // A truncation may have come between. The next short read corrects the length.
            self.pages.note(inode);
        }
    }

    /// Acknowledges once the kernel has invalidated everything that the metadata cache has so far. Acknowledgements are
    /// cumulative, so they are sent in request order.
    pub(crate) fn queue_ack(
        &self,
        recalled: RecalledInodes,
        meta_cache: &Arc<SharedCache>,
        ack: impl FnOnce() + Send + 'static,
    ) {
        let pass = meta_cache.pass_needed();
        let deadline = meta_cache.now() + WAIT_MAX;
        let waiting = self.waiting.load(Ordering::Acquire);
        // While earlier acknowledgements wait, this one must not overtake them: it would confirm their recalls too.
        if waiting == 0 && recalled.open.is_empty() && meta_cache.await_pass(pass, Duration::ZERO) {
            return ack();
        }
        if waiting >= ACKS_MAX {
            return;
        }

        self.waiting.fetch_add(1, Ordering::AcqRel);
        let invalidation = AwaitedInvalidation {
            recalled,
            pass,
            deadline,
            kernel: Arc::clone(&self.kernel),
            pages: Arc::clone(&self.pages),
            meta_cache: Arc::clone(meta_cache),
            early_ack: Arc::clone(&self.early_ack),
        };
        let waiting = Arc::clone(&self.waiting);
        // This fails only at shutdown, when the kernel no longer uses its cache.
        self.worker.try_submit(move || {
            invalidation.wait();
            ack();
            waiting.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Invalidates ended kernel leases until the client is gone.
    pub(crate) fn run_invalidator(&self, meta_cache: &SharedCache) {
        // For each delay of `REPEAT_DELAYS`, the leases to invalidate once more, and when.
        let mut repeats: [VecDeque<(Duration, Vec<EndedLease>)>; REPEAT_DELAYS.len()] = Default::default();
        loop {
            let next_repeat = repeats.iter().filter_map(|queue| queue.front()).map(|(due, _)| *due).min();
            let Some(ended) = meta_cache.next_ended(next_repeat) else { return };
            let now = meta_cache.now();
            let invalidated = self.invalidate(ended);
            self.end_pass(meta_cache);

            // A reply that is still in flight could put the old state back into the kernel's cache.
            let in_flight = invalidated.into_iter().filter(|lease| now < lease.last_reply_at() + IN_FLIGHT);
            let (mut to_repeat, with_many_names): (Vec<EndedLease>, _) =
                in_flight.partition(|lease| lease.names().count() <= NAMES_FEW);
            let last = REPEAT_DELAYS.len() - 1;
            if !with_many_names.is_empty() {
                repeats[last].push_back((now + REPEAT_DELAYS[last], with_many_names));
            }

            // What is repeated after one delay moves on to the queue of the next.
            for (queue, delay) in repeats.iter_mut().zip(REPEAT_DELAYS) {
                if !to_repeat.is_empty() {
                    queue.push_back((now + delay, to_repeat));
                }
                to_repeat = Vec::new();
                while let Some((_, due_leases)) = queue.pop_front_if(|(due, _)| *due <= now) {
                    to_repeat.extend(self.invalidate(due_leases));
                }
            }
        }
    }

    fn end_pass(&self, meta_cache: &SharedCache) {
        let mut early_ack = self.early_ack.lock();
        if !meta_cache.has_pass_ended(early_ack.pass) {
            early_ack.until = meta_cache.now() + IN_FLIGHT;
        }
        meta_cache.end_pass();
    }

    /// Invalidates the leases in the kernel, and returns them for a repetition. Attributes go first: a dentry whose
    /// attributes must be refetched exposes no stale data.
    fn invalidate(&self, mut ended: Vec<EndedLease>) -> Vec<EndedLease> {
        for ended in ended.iter_mut().filter(|ended| !ended.has_no_attributes) {
            ended.has_no_attributes = self.kernel.invalidate_attributes(ended.inode);
        }
        for ended in &ended {
            if ended.is_directory() {
                self.kernel.invalidate_listing(ended.inode);
            }
            for name in ended.names() {
                self.kernel.invalidate_name(ended.inode, name);
            }
        }
        ended
    }

    pub(crate) fn close(&self) {
        self.worker.close();
    }
}

/// The invalidation of the kernel's cache that one acknowledgement waits for.
struct AwaitedInvalidation {
    recalled: RecalledInodes,
    /// The pass that invalidates the attributes and names.
    pass: u64,
    deadline: Duration,
    kernel: Arc<dyn KernelCache>,
    pages: Arc<StalePages>,
    meta_cache: Arc<SharedCache>,
    early_ack: Arc<Mutex<EarlyAck>>,
}

impl AwaitedInvalidation {
    /// Returns once the acknowledgement may be sent.
    fn wait(&self) {
        let RecalledInodes { open, longest_wait, .. } = &self.recalled;

        // The pages are dropped after the pass. The pass makes the kernel ignore the length that a short read implies,
        // but the kernel keeps that read's page.
        while !open.is_empty() && !self.meta_cache.await_pass(self.pass, DEADLOCKED) {
            if longest_wait() >= DEADLOCKED || self.meta_cache.now() >= self.deadline {
                break;
            }
        }

        for round in 1.. {
            let are_names_gone = self.meta_cache.await_pass(self.pass, DEADLOCKED);
            let are_pages_gone = self.pages.await_dropped(open, DEADLOCKED);
            if are_names_gone && are_pages_gone {
                return;
            }

            // A program may hold the kernel's lock while its request waits for this very acknowledgement.
            let rounds_allowed = if are_pages_gone { 1 } else { PAGES_PATIENCE };
            if round >= rounds_allowed && longest_wait() >= rounds_allowed * DEADLOCKED {
                return self.invalidate_only_attributes();
            }
            if self.meta_cache.now() >= self.deadline {
                tracing::warn!("a kernel invalidation timed out; acknowledging it early");
                return self.invalidate_only_attributes();
            }
        }
    }

    /// Prepares an early acknowledgement. Without attributes, the kernel must ask before it uses a stale name.
    fn invalidate_only_attributes(&self) {
        *self.early_ack.lock() = EarlyAck { pass: self.pass, until: self.meta_cache.now() + IN_FLIGHT };
        for inode in &self.recalled.inodes {
            self.kernel.invalidate_attributes(*inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    use mooseng_env::stoppable_clock::StoppableClock;

    use super::*;

    /// A mock kernel that logs its calls and blocks name invalidation until the directory is unlocked.
    #[derive(Debug)]
    struct Locked {
        unlocked: Mutex<Receiver<()>>,
        ack: SyncSender<&'static str>,
    }

    impl KernelCache for Locked {
        fn invalidate_attributes(&self, inode: InodeId) -> bool {
            inode == InodeId::ROOT || self.ack.send("attributes").is_ok()
        }

        fn invalidate_name(&self, _: InodeId, _: &[u8]) {
            if self.unlocked.lock().recv().is_ok() {
                self.ack.send("name").unwrap();
            }
        }

        fn invalidate_listing(&self, _: InodeId) {}

        fn extend(&self, _: InodeId, _: u64, _: &dyn Fn() -> u64) {}
    }

    /// Returns the order of events when the oldest request has waited for `waited`. The directory is unlocked after the
    /// event `unlock_after`.
    fn order(waited: Duration, unlock_after: &str) -> Vec<&'static str> {
        let clock = Arc::<StoppableClock>::default();
        clock.while_stopped(|| order_with_clock(&clock, waited, unlock_after))
    }

    fn order_with_clock(
        clock: &Arc<StoppableClock>,
        waited: Duration,
        unlock_after: &str,
    ) -> Vec<&'static str> {
        let meta_cache = Arc::new(SharedCache::new(IN_FLIGHT, Arc::clone(clock) as _));
        let (unlock, unlocked) = sync_channel(1);
        let (ack, events) = sync_channel(1000);
        let kernel = Locked { unlocked: Mutex::new(unlocked), ack: ack.clone() };
        let kernel_leases = KernelLeases::start(Arc::new(kernel), Arc::default()).unwrap();
        meta_cache.kernel_lease_renamed(&[(InodeId::ROOT, b"moved")]);
        let sender = ack.clone();
        let longest_wait = Box::new(move || sender.send("waits").map(|()| waited).unwrap());
        let recalled = RecalledInodes { inodes: vec![InodeId::from_raw(7)], open: Vec::new(), longest_wait };
        kernel_leases.queue_ack(recalled, &meta_cache, move || ack.send("confirmed").unwrap());
        let mut order = Vec::new();
        let mut unlock = Some(unlock);
        std::thread::scope(|scope| {
            scope.spawn(|| kernel_leases.run_invalidator(&meta_cache));
            while !(order.contains(&"name") && order.contains(&"confirmed")) {
                let Ok(word) = events.recv_timeout(10 * WAIT_MAX) else { break };
                order.push(word);
                if word == "confirmed" && kernel_leases.may_have_stale_names(&meta_cache) {
                    order.push("stale");
                }
                if let Some(unlock) = &unlock.take_if(|_| word == unlock_after) {
                    unlock.send(()).unwrap();
                }
            }
            drop(unlock);
            meta_cache.close();
        });
        kernel_leases.close();
        order
    }

    #[test]
    fn ack_follows_kernel_invalidation() {
        let mut order = order(Duration::ZERO, "waits");
        order.retain(|word| *word != "waits");
        assert_eq!(order, ["name", "confirmed"]);
    }

    #[test]
    fn ack_waits_longer_for_pages() {
        let clock = Arc::<StoppableClock>::default();
        let pages = Arc::<StalePages>::default();
        let file = InodeId::from_raw(7);
        let meta_cache = Arc::new(SharedCache::new(IN_FLIGHT, Arc::clone(&clock) as _));
        let (ack, events) = sync_channel(1000);
        let kernel = Locked { unlocked: Mutex::new(sync_channel(1).1), ack: ack.clone() };
        pages.listen();
        pages.note(file);
        let kernel_leases = KernelLeases::start(Arc::new(kernel), pages).unwrap();
        let sender = ack.clone();
        let waits = Mutex::new(vec![PAGES_PATIENCE * DEADLOCKED, DEADLOCKED]);
        let longest_wait =
            Box::new(move || sender.send("waits").map(|()| waits.lock().pop().unwrap()).unwrap());
        let recalled = RecalledInodes { inodes: vec![file], open: vec![file], longest_wait };
        let order: Vec<_> = clock.while_stopped(|| {
            kernel_leases.queue_ack(recalled, &meta_cache, move || ack.send("confirmed").unwrap());
            events.iter().take_while(|word| *word != "confirmed").collect()
        });
        kernel_leases.close();
        assert_eq!(order, ["waits", "waits", "attributes"]);
    }

    #[test]
    fn ack_does_not_deadlock_on_kernel_directory_lock() {
        assert_eq!(order(DEADLOCKED, "confirmed"), ["waits", "attributes", "confirmed", "stale", "name"]);
    }
}
