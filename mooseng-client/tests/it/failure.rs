//! A panic in a client's thread gives its program errors.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use mooseng_client::{Client, ClientConfig, ClientError, OpenFile};
use mooseng_env::{Clock, SystemClock, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_types::{InodeId, TimeNs};

use crate::fake::{self, Fault, World};
use crate::stalls::{stalled_file, until};
use crate::{client, config, create, pattern, read_all};

/// A clock that panics in the threads of one name.
#[derive(Debug, Default)]
struct BrokenClock {
    clock: SystemClock,
    thread: OnceLock<&'static str>,
}

impl Clock for BrokenClock {
    fn monotonic(&self) -> Duration {
        assert!(self.thread.get().is_none_or(|name| thread::current().name() != Some(name)), "broken clock");
        self.clock.monotonic()
    }

    fn wall(&self) -> TimeNs {
        self.clock.wall()
    }

    fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration);
    }
}

/// Returns a client that never gives up by itself.
fn breakable_client(world: &Arc<World>) -> (Arc<Client>, Arc<BrokenClock>) {
    let config =
        ClientConfig { retry_ms: 3_600_000, write_buffer_bytes: 4 << 20, ..config(vec![world.master()]) };
    let clock = Arc::<BrokenClock>::default();
    (
        Client::connect_with(config, fake::key(), Arc::clone(&clock) as _, Arc::new(SystemEntropy)).unwrap(),
        clock,
    )
}

#[track_caller]
fn assert_failed<T>(result: mooseng_client::Result<T>, thread: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(matches!(error, ClientError::Failed { .. }) && error.errno() == 5, "{error}");
    assert!(error.to_string().contains(&format!("`{thread}`")), "{error}");
}

#[test]
fn panic_in_a_background_thread_ends_blocked_and_later_calls() {
    for name in ["session", "flush-ops", "write-back", "mux"] {
        let world = World::new(1);
        let (client, clock) = breakable_client(&world);
        let file = stalled_file(&world, &client);
        world.fault("StatFsRequest", Fault::Hang);
        let start = |call: fn(&Arc<Client>, &OpenFile) -> mooseng_client::Result<()>| {
            let (client, file) = (Arc::clone(&client), Arc::clone(&file));
            thread::spawn(move || call(&client, &file))
        };
        let blocked = [
            start(Client::fsync),
            start(|client, file| client.write(file, 4 << 20, &vec![1; 16 << 20])),
            start(|client, _| client.statfs().map(drop)),
        ];
        until(|| world.state().faults.is_empty());
        clock.thread.set(name).unwrap();
        until(|| {
            world.push(&pb::Forget::default());
            blocked.iter().all(|call| call.is_finished())
        });
        blocked.into_iter().for_each(|call| assert_failed(call.join().unwrap(), name));
        // Without a control connection, nothing renews the session.
        until(|| world.push(&pb::Forget::default()) == 0);
        assert_failed(client.getattr_cached(InodeId::ROOT), name);
        assert_failed(client.read(&file, 0, 1), name);
        assert_failed(client.flush(&file), name);
        assert_failed(client.sync_all(), name);
        client.release(&file);
        assert_failed(client.close(), name);
        assert!(
            !world.take_log().iter().any(|it| ["CommitWriteRequest", "CloseSessionRequest"].contains(it))
        );
    }
}

#[test]
fn panic_with_an_unanswered_acknowledgement_does_not_abort_the_program() {
    let world = World::new(1);
    let (client, clock) = breakable_client(&world);
    world.fault("AcknowledgeForgetRequest", Fault::Hang);
    until(|| {
        world.push(&pb::Forget::default());
        world.state().faults.is_empty()
    });
    clock.thread.set("session").unwrap();
    until(|| client.statfs().is_err());
    assert_failed(client.close(), "session");
}

#[test]
fn data_is_not_acknowledged_after_its_job_has_panicked() {
    let (client, clock) = breakable_client(&World::new(1));
    let (_, file) = create(&client, "file");
    clock.thread.set("flush").unwrap();
    // The write may return before the job starts.
    drop(client.write(&file, 0, &vec![1; 1 << 20]));
    until(|| client.statfs().is_err());
    assert_failed(client.fsync(&file), "flush");
    assert_failed(client.close(), "flush");
}

#[test]
fn dropped_client_ends_its_retries_whether_or_not_it_has_failed() {
    for fails in [false, true] {
        let world = World::new(1);
        let (client, clock) = breakable_client(&world);
        let file = stalled_file(&world, &client);
        if fails {
            clock.thread.set("write-back").unwrap();
            assert_failed(client.fsync(&file), "write-back");
        }
        drop((client, file));
        until(|| Arc::strong_count(&clock) == 1);
    }
}

#[test]
fn panic_in_a_call_fails_only_its_client() {
    let world = World::new(1);
    let ((broken, clock), other) = (breakable_client(&world), client(&world));
    let (_, file) = create(&broken, "file");
    clock.thread.set("caller").unwrap();
    thread::scope(|scope| {
        let write = || broken.write(&file, 0, b"data");
        assert!(
            thread::Builder::new().name("caller".into()).spawn_scoped(scope, write).unwrap().join().is_err()
        );
    });
    assert_failed(broken.fsync(&file), "caller");
    other.fsync(&create(&other, "other").1).unwrap();
}

#[test]
fn program_can_sync_while_it_unwinds_from_its_own_panic() {
    struct SyncOnDrop(Arc<Client>, Arc<OpenFile>);
    impl Drop for SyncOnDrop {
        fn drop(&mut self) {
            drop(self.0.fsync(&self.1));
        }
    }
    let world = World::new(1);
    let writer = client(&world);
    let (attr, file) = create(&writer, "file");
    writer.write(&file, 0, &pattern(100, 1)).unwrap();
    let owner = SyncOnDrop(Arc::clone(&writer), file);
    let program = thread::spawn(move || {
        let _owner = owner;
        panic!("the program's own");
    });
    assert!(program.join().is_err());
    assert_eq!(read_all(&client(&world), attr.inode), pattern(100, 1));
    writer.close().unwrap();
}
