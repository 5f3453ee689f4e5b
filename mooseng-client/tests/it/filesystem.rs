//! `FileSystem` with faults that a real cluster cannot produce on demand.

use std::io::{ErrorKind, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_client::filesystem::Credentials;
use mooseng_client::{ClientError, ClientOptions, FileSystem};
use mooseng_env::secret::Secret;
use tracing::span::{Attributes, Id, Record};

use crate::config;
use crate::fake::{self, World};

fn connect(world: &Arc<World>) -> FileSystem {
    let directory = tempfile::tempdir().unwrap();
    let mut options = ClientOptions::from(config(vec![world.master()]));
    options.config.client_key_file = directory.path().join("key");
    let mut key = *fake::key().bytes();
    Secret::take(&mut key).save(&options.config.client_key_file).unwrap();
    FileSystem::connect_with(options).unwrap().with_credentials(Credentials::new(0, 0))
}

/// Panics in the thread that enters one of its spans.
struct Trap;

impl tracing::Subscriber for Trap {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn enter(&self, _: &Id) {
        panic!("trap");
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &tracing::Event<'_>) {}
    fn exit(&self, _: &Id) {}
}

#[test]
fn panic_of_a_worker_fails_every_call_and_allows_a_new_connection() {
    let world = World::new(1);
    let fs = connect(&world);
    let mut file = fs.create("file").unwrap();
    let trapped = tracing::subscriber::with_default(Trap, || fs.with_timeout(Duration::MAX).sync_all());
    for result in
        [trapped, file.write_all(b"x"), file.lock(), file.close(), fs.metadata("/").map(drop), fs.close()]
    {
        assert!(matches!(result.unwrap_err().downcast(), Ok(ClientError::Failed { .. })));
    }
    connect(&world).write("other", "x").unwrap();
}

#[test]
fn close_after_the_deadline_still_saves_the_file() {
    let world = World::new(1);
    let fs = connect(&world);
    let mut file = fs.create("file").unwrap();
    file.write_all(b"accepted").unwrap();
    file.set_view(&fs.with_deadline(Instant::now()));
    assert_eq!(file.write(b", refused").unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(file.close().unwrap_err().kind(), ErrorKind::TimedOut);
    fs.close().unwrap();
    assert_eq!(connect(&world).read("file").unwrap(), b"accepted");
}

#[test]
fn last_file_keeps_the_connection_and_then_ends_its_session() {
    let world = World::new(1);
    let mut file = connect(&world).with_timeout(Duration::MAX).create("file").unwrap();
    file.write_all(b"dropped").unwrap();
    drop(file);
    assert!(world.take_log().contains(&"CloseSessionRequest"));
    assert_eq!(connect(&world).read("file").unwrap(), b"dropped");
}

#[test]
fn drop_saves_everything_although_a_call_was_abandoned() {
    let world = World::new(1);
    let fs = connect(&world);
    let mut file = fs.create("file").unwrap();
    file.write_all(&[1; 500_000]).unwrap();
    assert!(format!("{file:?}").len() < 1000);
    file.set_view(&fs.with_deadline(Instant::now()));
    drop((file, fs));
    assert!(world.take_log().contains(&"CloseSessionRequest"));
    assert_eq!(connect(&world).read("file").unwrap().len(), 500_000);
}
