//! `FileSystem` with faults that a real cluster cannot produce on demand.

use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_client::filesystem::{Credentials, OpenOptions};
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

#[test]
fn clones_and_references_share_the_position() {
    let fs = connect(&World::new(1));
    let file = fs.open_with("file", OpenOptions::new().read(true).write(true).create(true)).unwrap();
    let mut clone = file.try_clone().unwrap();
    (&file).write_all(b"one ").unwrap();
    clone.write_all(b"two").unwrap();
    (&file).seek(SeekFrom::Start(4)).unwrap();
    file.close().unwrap();
    assert_eq!(std::io::read_to_string(&clone).unwrap(), "two");
    assert_eq!(fs.read_to_string("file").unwrap(), "one two");
    clone.write_all(b"\xff").unwrap();
    assert_eq!(fs.read_to_string("file").unwrap_err().kind(), ErrorKind::InvalidData);
}

/// Runs `child` in a forked process, and returns its result.
#[expect(unsafe_code, reason = "the standard library has no fork")]
fn in_child(child: impl FnOnce() -> bool) -> bool {
    // SAFETY: the child is killed if it hangs, and ends without running the test harness's code.
    let Some(pid) = rustix::process::Pid::from_raw(unsafe { libc::fork() }) else {
        // SAFETY: the call takes only a number.
        unsafe { libc::alarm(30) };
        let passed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(child));
        // SAFETY: the same.
        unsafe { libc::_exit(if matches!(passed, Ok(true)) { 0 } else { 1 }) }
    };
    let (_, status) =
        rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::empty()).unwrap().unwrap();
    status.exit_status() == Some(0)
}

#[test]
fn child_gets_errors_and_leaves_the_session_to_its_parent() {
    let world = World::new(1);
    let fs = connect(&world);
    let mut file = fs.create("file").unwrap();
    file.write_all(b"before ").unwrap();
    let mut inherited = Some((fs, file));
    let is_forked =
        |result: std::io::Result<()>| matches!(result.unwrap_err().downcast(), Ok(ClientError::Forked));
    let connect_anew = || FileSystem::connect_with(ClientOptions::default()).map(drop);
    assert!(in_child(|| inherited.take().map(drop).is_some() && is_forked(connect_anew())));
    assert!(in_child(|| {
        let (fs, mut file) = inherited.take().unwrap();
        let limited = fs.with_timeout(Duration::from_secs(9));
        let on_file =
            [file.write_all(b"child"), file.write_all_at(b"child", 0), file.lock(), file.sync_all()];
        let others = [file.try_clone().map(drop), file.close(), limited.metadata("/").map(drop), fs.close()];
        on_file.into_iter().chain(others).all(is_forked)
    }));
    let (fs, mut file) = inherited.unwrap();
    file.write_all(b"and after").unwrap();
    file.close().unwrap();
    assert!(!world.take_log().contains(&"CloseSessionRequest"));
    assert_eq!(fs.read("file").unwrap(), b"before and after");
}
