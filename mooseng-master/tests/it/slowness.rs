//! Tests masters whose event loop blocks, and a snapshot that takes long.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use mooseng_env::Clock;
use mooseng_env::stoppable_clock::StoppableClock;
use mooseng_protocol::pb;
use mooseng_types::TimeNs;

use crate::cluster::TestCluster;
use crate::failover::{mkdir, open_session};
use crate::group::without_elections;
use crate::recover::own_role;

/// How long a hold lasts if a failed test does not end it.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// A clock that holds up the event loop, which alone reads the wall time, or the senders of snapshots, which sleep.
#[derive(Debug, Default)]
struct HoldingClock {
    clock: Arc<StoppableClock>,
    /// The heartbeat thread reads the time once in each round.
    pacemaker_rounds: AtomicU64,
    holds_loop: AtomicBool,
    holds_senders: AtomicBool,
    senders: Mutex<HashSet<ThreadId>>,
}

impl HoldingClock {
    fn wait_while(&self, is_held: &AtomicBool) {
        let begun = Instant::now();
        while is_held.load(SeqCst) && begun.elapsed() < HOLD_MAX {
            self.clock.sleep(Duration::from_millis(5));
        }
        if begun.elapsed() >= HOLD_MAX {
            is_held.store(false, SeqCst);
        }
    }
}

impl Clock for HoldingClock {
    fn monotonic(&self) -> Duration {
        if std::thread::current().name() == Some("pacemaker") {
            self.pacemaker_rounds.fetch_add(1, SeqCst);
        }
        self.clock.monotonic()
    }

    fn wall(&self) -> TimeNs {
        self.wait_while(&self.holds_loop);
        self.clock.wall()
    }

    fn sleep(&self, duration: Duration) {
        if std::thread::current().name() == Some("snapshot-sender") {
            self.senders.lock().unwrap().insert(std::thread::current().id());
            self.wait_while(&self.holds_senders);
        }
        self.clock.sleep(duration);
    }
}

fn restart_with_clock(cluster: &mut TestCluster, id: u64) -> Arc<HoldingClock> {
    let clock = Arc::<HoldingClock>::default();
    cluster.stop(id);
    cluster.clocks.insert(id, Arc::clone(&clock) as _);
    cluster.start(id);
    clock
}

#[test]
fn blocked_leader_is_replaced_only_after_seconds() {
    let time = Arc::<StoppableClock>::default();
    let clocks = [(); 3].map(|()| Arc::new(HoldingClock { clock: Arc::clone(&time), ..Default::default() }));
    let mut cluster = TestCluster::with_clocks(&clocks);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "before")).unwrap();
    let clock_of = |id: u64| &clocks[id as usize - 1];
    let is_replaced =
        |cluster: &TestCluster, leader| (1..=3).any(|id| id != leader && own_role(cluster, id) == "leader");
    let leader = without_elections(&mut cluster, &time, |cluster, leader| {
        clock_of(leader).holds_loop.store(true, SeqCst);
        let rounds = || clock_of(leader).pacemaker_rounds.load(SeqCst);
        // Time passes no faster than the heartbeat thread and the followers run.
        for step in 1..=45 {
            time.advance(Duration::from_millis(100));
            let before = rounds();
            cluster.until("the pacemaker completes a round", || rounds() >= before + 2);
            assert!(!is_replaced(cluster, leader), "the leader was replaced after {} ms", step * 100);
        }
    });
    cluster.until("another leads", || is_replaced(&cluster, leader));
    clock_of(leader).holds_loop.store(false, SeqCst);
    client.call(&mkdir(session, 2, "after")).unwrap();
}

#[test]
fn new_master_needs_one_snapshot_however_much_is_written_meanwhile() {
    let mut cluster = TestCluster::new(1);
    let session = open_session(&mut cluster.client(), 1);
    let clock = restart_with_clock(&mut cluster, 1);
    let (mut client, mut seq) = (cluster.client(), 0);
    let mut write = || {
        seq += 1;
        let meta = Some(pb::RequestMeta { session, seq, acked_below: seq });
        let (name, value) = (format!("user.{seq}").into(), vec![seq as u8; 60_000].into());
        client.call(&pb::SetXattrRequest { meta, inode: 1, name, value, ..Default::default() }).unwrap();
    };
    clock.holds_senders.store(true, SeqCst);
    let mut admin = cluster.client();
    let id = cluster.start_another();
    admin.wait_for("it asks to join", |status| !status.joining.is_empty());
    admin.call(&pb::AddMasterRequest { master: id.to_string(), ..Default::default() }).unwrap();
    cluster.until("the snapshot is on its way", || !clock.senders.lock().unwrap().is_empty());
    // The store is flushed, and the log purged, after every 8 MiB. The log keeps 4 KiB.
    (0..350).for_each(|_| write());
    clock.holds_senders.store(false, SeqCst);
    let is_voter = (0..2000).any(|_| {
        write();
        own_role(&cluster, id) == "follower"
    });
    assert!(is_voter);
    assert_eq!(clock.senders.lock().unwrap().len(), 1);
}
