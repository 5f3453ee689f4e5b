//! Requests have spans, and slow ones are logged with their server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use mooseng_client::{Client, ClientConfig};
use mooseng_env::{Clock, SystemClock, SystemEntropy};
use mooseng_types::{InodeId, TimeNs};
use tempfile::NamedTempFile;
use tracing::{Dispatch, Level};

use crate::fake::{self, Fault, World};
use crate::stalls::until;
use crate::{client, config, create, pattern, read_all};

/// A clock in seconds that only the test advances, so that load makes no request slow.
#[derive(Debug, Default)]
struct SteppedClock(AtomicU64);

impl Clock for SteppedClock {
    fn monotonic(&self) -> Duration {
        Duration::from_secs(self.0.load(Ordering::SeqCst))
    }

    fn wall(&self) -> TimeNs {
        TimeNs::default()
    }

    fn sleep(&self, duration: Duration) {
        SystemClock::default().sleep(duration);
    }
}

struct Traced {
    client: Arc<Client>,
    clock: Arc<SteppedClock>,
    log: NamedTempFile,
}

impl Traced {
    fn new(master: &str) -> Self {
        let (config, clock) = (
            ClientConfig { retry_ms: 60_000, read_ahead_bytes: 0, ..config(vec![master.to_owned()]) },
            Arc::<SteppedClock>::default(),
        );
        let client =
            Client::connect_with(config, fake::key(), Arc::clone(&clock) as _, Arc::new(SystemEntropy))
                .unwrap();
        until(|| {
            client
                .requests()
                .requests
                .iter()
                .any(|row| row.name() == "ResumeSessionRequest" && row.requests > 0)
        });
        Self { client, clock, log: NamedTempFile::new().unwrap() }
    }

    /// Runs `call` on a thread that logs, and `meanwhile` on this one.
    fn run(&self, level: Level, call: impl FnOnce() + Send, meanwhile: impl FnOnce()) {
        // With a single subscriber, a thread without one disables the events that it reaches first.
        let _second = Dispatch::new(tracing::subscriber::NoSubscriber::default());
        let file = self.log.as_file().try_clone().unwrap();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_max_level(level).with_writer(file).finish();
        thread::scope(|scope| {
            scope.spawn(|| tracing::subscriber::with_default(subscriber, call));
            meanwhile();
        });
    }

    fn lines(&self, text: &str) -> Vec<String> {
        std::fs::read_to_string(&self.log)
            .unwrap()
            .lines()
            .filter(|line| line.contains(text))
            .map(String::from)
            .collect()
    }
}

#[test]
fn slow_requests_are_logged_at_a_limited_rate_with_the_id_that_the_master_sees() {
    let world = World::new(1);
    let master = world.master();
    let traced = Traced::new(&master);
    // The seconds that each request waits, and the number of warnings by then.
    for (seconds, warnings) in [(2, 1), (2, 1), (9, 2)] {
        world.fault("GetAttrRequest", Fault::Hang);
        traced.run(
            Level::DEBUG,
            || assert!(traced.client.getattr(InodeId::ROOT).is_ok()),
            || {
                until(|| world.state().faults.is_empty());
                traced.clock.0.fetch_add(seconds, Ordering::SeqCst);
                until(|| traced.lines("slow request").len() >= warnings);
                world.close_pooled();
            },
        );
        assert_eq!(traced.lines("slow request").len(), warnings);
    }
    let ((id, peer), slow) = (world.state().hung[0].clone(), traced.lines("slow request"));
    let request = format!(r#"kind="GetAttrRequest" server="{master}""#);
    assert!(
        slow[0]
            .ends_with(&format!("id={id} {request} local={peer} waited_ms=2000 pending=true suppressed=0")),
        "{slow:?}"
    );
    assert!(slow[1].ends_with("suppressed=1"), "{slow:?}");
    assert_eq!(traced.lines(&format!("request{{{request} id={id} local={peer}}}")).len(), 1);
}

#[test]
fn read_names_the_chunkserver_that_it_waits_for() {
    let world = World::new(1);
    let (writer, data) = (client(&world), pattern(100_000, 1));
    let (attr, file) = create(&writer, "file");
    writer.write(&file, 0, &data).unwrap();
    writer.close().unwrap();
    let traced = Traced::new(&world.master());
    let file = traced.client.open(attr.inode).unwrap();
    assert!(read_all(&traced.client, attr.inode) == data);
    let freeze = |frozen| world.state().servers.get_mut(&1).unwrap().frozen = frozen;
    freeze(true);
    traced.run(
        Level::WARN,
        || assert!(traced.client.read(&file, 0, 100_000).unwrap() == data),
        || {
            until(|| world.state().held_by_frozen > 0);
            traced.clock.0.fetch_add(2, Ordering::SeqCst);
            until(|| !traced.lines("pending=true").is_empty());
            freeze(false);
        },
    );
    let server = world.state().servers[&1].address.clone();
    assert_eq!(traced.lines(&format!(r#"kind="ReadChunkRequest" server="{server}""#)).len(), 1);
}
