//! A standby thread that takes over a value only while its owner is blocked in slow disk I/O.
//!
//! An owner that performs short blocking calls itself, instead of passing them to another thread, saves two context
//! switches per call. A hung disk must not stall other work, however.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{Signal, Threads};

/// The number of idle polls after which the standby thread sleeps until a value is parked.
const IDLE_LOOKS: u32 = 100;

/// A handle to a standby thread for values of this type. Dropping it stops the thread.
#[derive(Debug)]
pub struct StandIn<T> {
    shared: Arc<Shared<T>>,
}

#[derive(Debug)]
struct Shared<T> {
    place: Mutex<Place<T>>,
    turn: Signal,
    /// The owner wants its value back.
    wanted: AtomicBool,
}

#[derive(Debug)]
struct Place<T> {
    left: Option<T>,
    /// How many times a value was parked.
    times: u64,
    /// The value returned by the standby thread, which does not take it again however late the owner wakes up.
    back: Option<T>,
    asleep: bool,
    ended: bool,
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, Place<T>> {
        self.place.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Send + 'static> StandIn<T> {
    /// Starts the thread. Once the owner has been blocked for one to two times `patience`, the thread calls
    /// `look_after` on the value repeatedly until the owner returns.
    pub fn start(
        threads: &Threads,
        name: &str,
        patience: Duration,
        look_after: impl FnMut(&mut T) + Send + 'static,
    ) -> io::Result<Self> {
        let place = Place { left: None, times: 0, back: None, asleep: false, ended: false };
        let shared = Arc::new(Shared {
            place: Mutex::new(place),
            turn: Signal::default(),
            wanted: AtomicBool::new(false),
        });
        let its_own = Arc::clone(&shared);
        threads.spawn(name, move || stand_by(&its_own, patience, look_after))?;
        Ok(Self { shared })
    }

    /// Runs the blocking `work` and returns the value and the result. If the standby thread holds the value when the
    /// work ends, `hurry` is called to make `look_after` return soon.
    pub fn during<R>(&self, value: T, work: impl FnOnce() -> R, hurry: impl Fn()) -> (T, R) {
        let mut place = self.shared.lock();
        place.left = Some(value);
        place.times += 1;
        let asleep = std::mem::take(&mut place.asleep);
        drop(place);
        if asleep {
            self.shared.turn.notify_all();
        }
        let done = work();
        loop {
            let mut place = self.shared.lock();
            if let Some(value) = place.left.take().or_else(|| place.back.take()) {
                return (value, done);
            }
            drop(place);
            self.shared.wanted.store(true, Ordering::Release);
            hurry();
            drop(self.shared.turn.wait_while(self.shared.lock(), |place| place.back.is_none()));
        }
    }
}

impl<T> Drop for StandIn<T> {
    fn drop(&mut self) {
        let mut place = self.shared.lock();
        place.ended = true;
        place.asleep = false;
        drop(place);
        self.shared.turn.notify_all();
    }
}

fn stand_by<T>(shared: &Shared<T>, patience: Duration, mut look_after: impl FnMut(&mut T)) {
    let (mut seen, mut idle) = (0, 0);
    let mut place = shared.lock();
    while !place.ended {
        idle = if place.times == seen { idle + 1 } else { 0 };
        seen = place.times;
        if idle > IDLE_LOOKS {
            place.asleep = true;
            let waited = shared.turn.wait_while(place, |place| place.asleep);
            place = waited.unwrap_or_else(PoisonError::into_inner);
            continue;
        }
        let waited = shared.turn.wait_timeout_while(place, patience, |place| !place.ended);
        place = waited.unwrap_or_else(PoisonError::into_inner).0;
        if place.times != seen {
            continue;
        }
        let Some(mut value) = place.left.take() else { continue };
        drop(place);
        while !shared.wanted.swap(false, Ordering::Acquire) {
            look_after(&mut value);
        }
        place = shared.lock();
        place.back = Some(value);
        shared.turn.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_value_is_looked_after_only_while_its_owner_is_away_for_long() {
        let threads = Threads::default();
        let (tell, told) = mpsc::sync_channel(1);
        let count = move |looks: &mut u32| {
            *looks += 1;
            // A full channel still holds an unreceived message.
            let _full = tell.try_send(*looks);
        };
        let stand_in = StandIn::start(&threads, "stand-in", Duration::from_millis(200), count).unwrap();
        let (mut looks, mut quick) = (0, 0);
        for _ in 0..1000 {
            let (value, done) = stand_in.during(looks, || 7, || {});
            assert_eq!(done, 7);
            quick += u32::from(value == looks);
            looks = value;
        }
        assert!(quick > 990, "{quick}");
        // The work ends once the standby thread has advanced the value.
        while told.try_recv().is_ok() {}
        let (value, ()) = stand_in.during(looks, || while told.recv().unwrap() < looks + 3 {}, || {});
        assert!(value >= looks + 3);
        drop(stand_in);
        threads.join();
    }

    #[test]
    fn an_owner_that_is_slow_to_take_its_value_back_gets_it() {
        let threads = Threads::default();
        let (tell, told) = mpsc::sync_channel(1);
        let look = move |_: &mut u32| {
            let _full = tell.try_send(());
        };
        // The standby thread polls again before the owner can wake up.
        let stand_in = StandIn::start(&threads, "stand-in", Duration::ZERO, look).unwrap();
        let (done, ended) = mpsc::sync_channel(1);
        threads
            .spawn("owner", move || {
                let away = |value, _| stand_in.during(value, || told.recv().unwrap(), || {}).0;
                done.send((0..2000).fold(7, away)).unwrap();
            })
            .unwrap();
        assert_eq!(ended.recv_timeout(Duration::from_secs(20)), Ok(7));
        threads.join();
    }
}
