//! The scheduler of one disk: decides which waiting job gets a free thread. It uses no threads or clocks.
//!
//! Each job is charged the time for which it has occupied a thread. The classes of work share that time by weight, and the
//! clients share their class's part equally. Time that one does not use goes to the others. `docs/design/scheduler.md` has
//! the reasons.

mod activity;
mod copy_queue;
mod ticket;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_env::fair_order::FairOrder;
use mooseng_protocol::token::Priority;
use mooseng_types::ReplicaId;

use self::activity::ClientActivity;
use self::copy_queue::CopyQueue;
use self::ticket::Class;
pub use self::ticket::{Access, Extent, Owner, Ticket};

/// The jobs of one class that may wait. Beyond it, the submitter blocks or is refused.
const CLASS_WAITING_MAX: usize = 1024;
/// A client with fewer waiting jobs is admitted although others have filled the queue, up to `CLIENTS_WAITING_MAX`.
const CLIENT_WAITING_MIN: usize = 4;
/// The most waiting jobs of all clients together.
const CLIENTS_WAITING_MAX: usize = 8192;
/// On a shared disk, one owner starts no further transfer while its running ones take this long together. The disk
/// serves them in its own order, so they would delay everybody else. A hard disk needs longer for a single one.
const RUNNING_TIME_MAX: Duration = Duration::from_millis(8);
/// A job is charged at most this, so that one slow job does not exclude its owner for long.
const CHARGE_MAX: Duration = Duration::from_millis(250);
/// The most unused disk time that an owner or a class keeps as credit against the others. Jobs are charged when they
/// end, so a lower limit than the cost of all running ones would cut the share of an owner that never pauses.
const CREDIT_MAX: Duration = Duration::from_secs(1);
/// An owner's adjacent transfers start in a row until they have this many bytes. A hard disk then spends less than a
/// quarter of its time on seeks.
const RUN_BYTES: u64 = 4 << 20;
/// How many of an owner's ready jobs are searched for an adjacent one.
const LOOKAHEAD: usize = 256;
/// An idle owner is forgotten after this time.
const FORGET_AFTER: Duration = Duration::from_secs(2);

/// Whether repair yields to clients, as the setting `repair_throttle` says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RepairMode {
    /// Each class has its own share, and keeps few transfers running while clients are active.
    Yielding,
    /// All transfers have the share of the most urgent, and may use its threads in full.
    Unthrottled,
}

/// A job that has a thread. It must be passed to [`Scheduler::finish`].
#[derive(Debug)]
#[must_use]
pub struct Running {
    ticket: Ticket,
    since: Duration,
}

/// The jobs of one owner.
#[derive(Debug)]
struct OwnerQueue<J> {
    /// The jobs that wait only for a thread.
    ready: VecDeque<(Ticket, J)>,
    /// Those, and the jobs that wait for an earlier one of their copy.
    waiting: usize,
    running: usize,
    running_transfers: u32,
    /// A moving average of the duration of its transfers.
    transfer_time: Duration,
    active_at: Duration,
    /// Its current *run*: the range that its last adjacent transfers cover together.
    run: Option<Extent>,
}

impl<J> OwnerQueue<J> {
    /// Takes the ready job that continues a short run, or else the oldest.
    fn take_next(&mut self) -> Option<(Ticket, J)> {
        let (oldest, _) = self.ready.front()?;
        let is_transfer_due = oldest.access == Access::Transfer;
        if let Some(run) = &mut self.run
            && is_transfer_due
            && run.end - run.start < RUN_BYTES
        {
            for (position, (ticket, _)) in self.ready.iter().take(LOOKAHEAD).enumerate() {
                if let Some(extent) = ticket.extent
                    && extent.continues(*run)
                {
                    run.end = extent.end;
                    return self.ready.remove(position);
                }
            }
        }
        let (ticket, job) = self.ready.pop_front()?;
        self.run = ticket.extent;
        Some((ticket, job))
    }
}

/// The jobs of one class.
#[derive(Clone, Copy, Debug, Default)]
struct ClassCounts {
    ready: usize,
    waiting: usize,
    running: usize,
}

/// The waiting jobs of one disk.
#[derive(Debug)]
pub struct Scheduler<J> {
    threads: usize,
    repair_mode: RepairMode,
    owners: BTreeMap<Owner, OwnerQueue<J>>,
    counts: [ClassCounts; Class::COUNT],
    class_order: FairOrder<Class>,
    /// The owners in the clients' class.
    client_order: FairOrder<Owner>,
    /// The copies with an ordered job that has not ended.
    ordered: BTreeMap<ReplicaId, CopyQueue<J>>,
    activity: ClientActivity,
    next_pruning: Duration,
}

impl<J> Scheduler<J> {
    /// Creates a scheduler for a disk with this many threads.
    #[must_use]
    pub fn new(threads: usize) -> Self {
        Self {
            threads,
            repair_mode: RepairMode::Yielding,
            owners: BTreeMap::new(),
            counts: Default::default(),
            class_order: FairOrder::new(CREDIT_MAX),
            client_order: FairOrder::new(CREDIT_MAX),
            ordered: BTreeMap::new(),
            activity: ClientActivity::default(),
            next_pruning: Duration::ZERO,
        }
    }

    /// Sets whether repair yields to clients.
    pub fn set_repair_mode(&mut self, mode: RepairMode) {
        self.repair_mode = mode;
    }

    /// Whether this owner may add a job.
    #[must_use]
    pub fn has_room(&self, owner: Owner) -> bool {
        let of_class = self.counts(owner.class()).waiting;
        if of_class < CLASS_WAITING_MAX {
            return true;
        }
        let own = self.owners.get(&owner).map_or(0, |queue| queue.waiting);
        own < CLIENT_WAITING_MIN && of_class < CLIENTS_WAITING_MAX
    }

    /// Whether no job waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counts.iter().all(|counts| counts.waiting == 0)
    }

    /// Whether a job waits for nothing but its turn.
    #[must_use]
    pub fn has_ready(&self) -> bool {
        self.counts.iter().any(|counts| counts.ready > 0)
    }

    /// Adds a job. The caller checks [`Self::has_room`], or bounds its jobs in another way.
    pub fn push(&mut self, now: Duration, ticket: Ticket, job: J) {
        self.forget_idle_owners(now);
        if let Owner::Client(session) = ticket.owner {
            self.activity.record(now, session);
        }
        self.queue_mut(ticket.owner).waiting += 1;
        self.counts_mut(ticket.owner.class()).waiting += 1;
        match ticket.ordered_by {
            Some(replica) => {
                self.ordered.entry(replica).or_insert_with(CopyQueue::new).push(ticket, job);
                self.release_jobs_of(replica);
            }
            None => self.make_ready(ticket, job),
        }
    }

    /// Returns the job for a free thread. If it returns `None` although jobs wait, some job is running, and its end is the
    /// time to ask again.
    pub fn start(&mut self, now: Duration) -> Option<(Running, J)> {
        let owner = self.next_owner(now)?;
        let class = owner.class();
        let queue = self.queue_mut(owner);
        let (ticket, job) = queue.take_next()?;
        queue.waiting -= 1;
        queue.running += 1;
        if ticket.access == Access::Transfer {
            queue.running_transfers += 1;
        }
        let has_more = !queue.ready.is_empty();
        if class == Class::Clients {
            self.client_order.serve(owner);
            if !has_more {
                self.client_order.leave(owner);
            }
        }

        let counts = self.counts_mut(class);
        counts.ready -= 1;
        counts.waiting -= 1;
        counts.running += 1;
        let class_has_more = counts.ready > 0;
        self.class_order.serve(class);
        if !class_has_more {
            self.class_order.leave(class);
        }
        Some((Running { ticket, since: now }, job))
    }

    /// Charges a job that has ended, and releases the next ones of its copy.
    #[expect(clippy::needless_pass_by_value, reason = "a job ends only once")]
    pub fn finish(&mut self, now: Duration, running: Running) {
        let Running { ticket, since } = running;
        let elapsed = now.saturating_sub(since);
        let class = ticket.owner.class();
        self.counts_mut(class).running -= 1;
        let queue = self.queue_mut(ticket.owner);
        queue.running -= 1;
        queue.active_at = now;
        if ticket.access == Access::Transfer {
            queue.running_transfers -= 1;
            // A single stall must not make a fast disk look slow for long.
            let sample = elapsed.min(2 * RUNNING_TIME_MAX);
            queue.transfer_time = (3 * queue.transfer_time + sample) / 4;
        }

        // Without a minimum, a clock that stands still would let one owner keep its place at the front.
        let charge = elapsed.clamp(Duration::from_micros(1), CHARGE_MAX);
        self.class_order.charge(class, charge * Class::Clients.weight() / self.weight(class));
        if class == Class::Clients {
            self.client_order.charge(ticket.owner, charge);
        }
        if let Owner::Client(session) = ticket.owner {
            self.activity.record(now, session);
        }
        if let Some(replica) = ticket.ordered_by
            && let Some(copy) = self.ordered.get_mut(&replica)
        {
            copy.finish(ticket);
            if copy.is_empty() {
                self.ordered.remove(&replica);
            } else {
                self.release_jobs_of(replica);
            }
        }
    }

    fn release_jobs_of(&mut self, replica: ReplicaId) {
        // The writes of one copy can all be waiting for a slow reader, so they leave a quarter of the threads to others.
        let released_max = self.threads - self.threads / 4;
        while let Some(copy) = self.ordered.get_mut(&replica)
            && let Some((ticket, job)) = copy.release(released_max)
        {
            self.make_ready(ticket, job);
        }
    }

    fn next_owner(&self, now: Duration) -> Option<Owner> {
        for class in self.class_order.iter() {
            let owner = match class {
                // It is the clients' turn. If each of them has enough jobs running, this returns `None` instead of
                // trying the next class, which would take disk time that is theirs.
                Class::Clients => {
                    return self.client_order.iter().find(|owner| self.may_start_client(now, *owner));
                }
                Class::Background(priority) => Owner::Background(priority),
                Class::Maintenance => Owner::Maintenance,
            };
            if self.has_thread_for(class) && !self.would_delay_clients(now, owner) {
                return Some(owner);
            }
        }
        None
    }

    /// Whether a client may start its next job. It is limited only while another client is active on the disk.
    fn may_start_client(&self, now: Duration, owner: Owner) -> bool {
        match owner {
            Owner::Client(session) if self.activity.has_other_than(now, session) => {
                !self.is_saturating(owner)
            }
            _ => true,
        }
    }

    /// Returns the number of running jobs of all classes but the clients'.
    fn background_running(&self) -> usize {
        let running: usize = self.counts.iter().map(|counts| counts.running).sum();
        running - self.counts(Class::Clients).running
    }

    /// Whether a background class may occupy another thread. Slow jobs, such as syncs, must leave one for clients.
    fn has_thread_for(&self, class: Class) -> bool {
        let background = self.background_running();
        let maintenance = self.counts(Class::Maintenance).running;
        let leaves_one = background + 1 < self.threads;
        if class == Class::Maintenance {
            return background == 0 || (leaves_one && maintenance < self.threads / 2);
        }
        // A batch of deletions can take longer than another server waits for a piece. If only maintenance runs in the
        // background, one transfer may therefore take even the last thread.
        leaves_one || background == maintenance
    }

    /// Whether a further job of a background owner would only lengthen the clients' wait.
    fn would_delay_clients(&self, now: Duration, owner: Owner) -> bool {
        let is_unthrottled = self.repair_mode == RepairMode::Unthrottled && owner != Owner::Maintenance;
        if is_unthrottled || !self.activity.has_any(now) {
            return false;
        }
        // Beside clients that keep many jobs at the disk, one transfer at a time would not reach the class's share.
        let clients = self.counts(Class::Clients);
        self.background_running() >= clients.ready + clients.running && self.is_saturating(owner)
    }

    /// Whether the owner's next job is a transfer, and its running ones suffice to keep the disk busy.
    fn is_saturating(&self, owner: Owner) -> bool {
        let Some(queue) = self.owners.get(&owner) else { return false };
        let is_transfer = queue.ready.front().is_some_and(|(ticket, _)| ticket.access == Access::Transfer);
        is_transfer && queue.transfer_time * queue.running_transfers >= RUNNING_TIME_MAX
    }

    fn weight(&self, class: Class) -> u32 {
        match (class, self.repair_mode) {
            (Class::Background(_), RepairMode::Unthrottled) => Class::Background(Priority::Urgent).weight(),
            _ => class.weight(),
        }
    }

    fn make_ready(&mut self, ticket: Ticket, job: J) {
        let class = ticket.owner.class();
        self.queue_mut(ticket.owner).ready.push_back((ticket, job));
        self.counts_mut(class).ready += 1;
        self.class_order.join(class);
        if class == Class::Clients {
            self.client_order.join(ticket.owner);
        }
    }

    /// Bounds the table of owners, by dropping those that have been idle for a while. An owner that was dropped between
    /// two jobs would lose the time charged to it, and starve others.
    fn forget_idle_owners(&mut self, now: Duration) {
        if now < self.next_pruning {
            return;
        }
        self.next_pruning = now + FORGET_AFTER;
        self.owners.retain(|owner, queue| {
            let is_idle = queue.waiting == 0 && queue.running == 0 && now >= queue.active_at + FORGET_AFTER;
            // The background classes are few, and should remember how slow the disk is.
            let is_forgotten = is_idle && owner.class() == Class::Clients;
            if is_forgotten {
                self.client_order.forget(*owner);
            }
            !is_forgotten
        });
    }

    fn queue_mut(&mut self, owner: Owner) -> &mut OwnerQueue<J> {
        self.owners.entry(owner).or_insert_with(|| OwnerQueue {
            ready: VecDeque::new(),
            waiting: 0,
            running: 0,
            running_transfers: 0,
            transfer_time: Duration::ZERO,
            active_at: Duration::ZERO,
            run: None,
        })
    }

    fn counts(&self, class: Class) -> ClassCounts {
        self.counts[class.index()]
    }

    fn counts_mut(&mut self, class: Class) -> &mut ClassCounts {
        &mut self.counts[class.index()]
    }
}

#[cfg(test)]
mod tests;
