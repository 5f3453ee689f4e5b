//! A standby thread that takes over a value only while its owner is blocked in slow disk I/O.
//!
//! An owner that performs short blocking calls itself, instead of passing them to another thread, saves two context
//! switches per call. A hung disk must not stall other work, however.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::{Condvar, Threads};

/// The number of idle polls after which the standby thread sleeps until a value is parked.
const IDLE_POLLS: u32 = 100;

/// A handle to a standby thread for values of this type. Dropping it stops the thread.
#[derive(Debug)]
pub struct Standby<T> {
    shared: Arc<Shared<T>>,
}

#[derive(Debug)]
struct Shared<T> {
    slot: Mutex<Slot<T>>,
    changed: Condvar,
    /// The owner wants its value back.
    wanted: AtomicBool,
}

#[derive(Debug)]
struct Slot<T> {
    parked: Option<T>,
    /// How many times a value was parked.
    park_count: u64,
    /// The value returned by the standby thread, which does not take it again however late the owner wakes up.
    returned: Option<T>,
    asleep: bool,
    ended: bool,
}

impl<T: Send + 'static> Standby<T> {
    /// Starts the thread. Once the owner has been blocked for one to two times `takeover_delay`, the thread calls
    /// `serve` on the value repeatedly until the owner returns.
    pub fn start(
        threads: &Threads,
        name: &str,
        takeover_delay: Duration,
        serve: impl FnMut(&mut T) + Send + 'static,
    ) -> io::Result<Self> {
        let slot = Slot { parked: None, park_count: 0, returned: None, asleep: false, ended: false };
        let shared = Arc::new(Shared {
            slot: Mutex::new(slot),
            changed: Condvar::default(),
            wanted: AtomicBool::new(false),
        });
        let for_thread = Arc::clone(&shared);
        threads.spawn(name, move || run_standby(&for_thread, takeover_delay, serve))?;
        Ok(Self { shared })
    }

    /// Runs the blocking `work` and returns the value and the result. If the standby thread holds the value when the
    /// work ends, `interrupt` is called to make `serve` return soon.
    pub fn during<R>(&self, value: T, work: impl FnOnce() -> R, interrupt: impl Fn()) -> (T, R) {
        let mut slot = self.shared.slot.lock();
        slot.parked = Some(value);
        slot.park_count += 1;
        let asleep = std::mem::take(&mut slot.asleep);
        drop(slot);
        if asleep {
            self.shared.changed.notify_all();
        }
        let done = work();
        // The value is still parked, or the standby thread has it. In that case the second pass finds it returned.
        loop {
            let mut slot = self.shared.slot.lock();
            if let Some(value) = slot.parked.take().or_else(|| slot.returned.take()) {
                return (value, done);
            }
            drop(slot);
            self.shared.wanted.store(true, Ordering::Release);
            interrupt();
            self.shared.changed.wait_while(&mut self.shared.slot.lock(), |slot| slot.returned.is_none());
        }
    }
}

impl<T> Drop for Standby<T> {
    fn drop(&mut self) {
        let mut slot = self.shared.slot.lock();
        slot.ended = true;
        slot.asleep = false;
        drop(slot);
        self.shared.changed.notify_all();
    }
}

fn run_standby<T>(shared: &Shared<T>, takeover_delay: Duration, mut serve: impl FnMut(&mut T)) {
    let mut seen = 0;
    let mut idle = 0;
    let mut slot = shared.slot.lock();
    while !slot.ended {
        idle = if slot.park_count == seen { idle + 1 } else { 0 };
        seen = slot.park_count;
        if idle > IDLE_POLLS {
            slot.asleep = true;
            shared.changed.wait_while(&mut slot, |slot| slot.asleep);
            continue;
        }
        shared.changed.wait_while_for(&mut slot, |slot| !slot.ended, takeover_delay);
        // With the same count as before the wait and the value still parked, one call has blocked for the whole delay.
        if slot.park_count != seen {
            continue;
        }
        let Some(mut value) = slot.parked.take() else { continue };
        drop(slot);
        while !shared.wanted.swap(false, Ordering::Acquire) {
            serve(&mut value);
        }
        slot = shared.slot.lock();
        slot.returned = Some(value);
        shared.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn standby_takes_over_only_during_long_block() {
        let threads = Threads::default();
        let (sender, receiver) = mpsc::sync_channel(1);
        let count = move |polls: &mut u32| {
            *polls += 1;
            // A full channel still holds an unreceived message.
            let _full = sender.try_send(*polls);
        };
        let standby = Standby::start(&threads, "standby", Duration::from_millis(200), count).unwrap();
        let mut polls = 0;
        let mut quick = 0;
        for _ in 0..1000 {
            let (value, done) = standby.during(polls, || 7, || {});
            assert_eq!(done, 7);
            quick += u32::from(value == polls);
            polls = value;
        }
        assert!(quick > 990, "{quick}");
        // The work ends once the standby thread has advanced the value.
        while receiver.try_recv().is_ok() {}
        let (value, ()) = standby.during(polls, || while receiver.recv().unwrap() < polls + 3 {}, || {});
        assert!(value >= polls + 3);
        drop(standby);
        threads.join();
    }

    #[test]
    fn slow_owner_gets_its_value_back() {
        let threads = Threads::default();
        let (sender, receiver) = mpsc::sync_channel(1);
        let poll = move |_: &mut u32| {
            let _full = sender.try_send(());
        };
        // The standby thread polls again before the owner can wake up.
        let standby = Standby::start(&threads, "standby", Duration::ZERO, poll).unwrap();
        let (done, ended) = mpsc::sync_channel(1);
        threads
            .spawn("owner", move || {
                let block = |value, _| standby.during(value, || receiver.recv().unwrap(), || {}).0;
                done.send((0..2000).fold(7, block)).unwrap();
            })
            .unwrap();
        assert_eq!(ended.recv_timeout(Duration::from_secs(20)), Ok(7));
        threads.join();
    }
}
