//! Tests disks that are added, retired, swapped, mounted late or inherited.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_chunkserver::local::{self, Action, Reply, Request};
use mooseng_chunkserver::{ChunkServer, Config};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::transport::FrameStream;

use crate::support::{TIMEOUT, caller, config, read, token, write, write_request};

struct Running {
    server: ChunkServer,
    data: PathBuf,
}

impl Running {
    fn start(config: &Config) -> Self {
        Self { server: ChunkServer::start(config.clone()).unwrap(), data: config.data.clone() }
    }

    fn connect(&self) -> FrameStream {
        FrameStream::connect(&self.server.address().to_string(), &caller(Role::Client), TIMEOUT).unwrap().0
    }

    fn put(&self, chunk: u64) {
        let request = write_request(&token(chunk, 1, 1, true), chunk, 0, b"data", &[]);
        write(&mut self.connect(), &request, b"data").unwrap();
    }

    fn has(&self, chunk: u64) -> bool {
        read(&mut self.connect(), chunk, 1, 0, 4).is_ok_and(|(_, bytes)| bytes == b"data")
    }

    fn ask(&self, action: Action, disk: &Path, force: bool) -> Result<Reply, String> {
        let seen_as = disk.metadata().map(|it| vec![it.dev(), it.ino()]).unwrap_or_default();
        let request = Request { action: action.into(), disk: disk.display().to_string(), force, seen_as };
        let reply = local::call(&self.data, &request).unwrap();
        reply.refusal.clone().map_or(Ok(reply), Err)
    }

    fn list(&self) -> Reply {
        local::call(&self.data, &Request::default()).unwrap()
    }
}

/// Returns a stopped server whose only disk has chunk 1 and a catalogue.
fn used_server() -> (tempfile::TempDir, Config, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().canonicalize().unwrap().join("first");
    let config = Config { disks: vec![disk.clone()], ..config(dir.path(), Vec::new()) };
    Running::start(&config).put(1);
    (dir, config, disk)
}

/// Leaves an empty directory in the place of a disk, and returns where that is now.
fn unmount(disk: &Path) -> PathBuf {
    let away = disk.with_file_name("away");
    fs::rename(disk, &away).and_then(|()| fs::create_dir(disk)).unwrap();
    away
}

fn is_open(disk: &Path) -> bool {
    let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    descriptors.any(|it| fs::read_link(it.path()).is_ok_and(|file| file.starts_with(disk)))
}

#[track_caller]
fn eventually(holds: impl Fn() -> bool) {
    let clock = SystemClock::default();
    while !holds() {
        assert!(clock.monotonic() < 5 * TIMEOUT);
        clock.sleep(Duration::from_millis(20));
    }
}

#[test]
fn added_disk_serves_and_retired_disk_is_closed() {
    let (dir, config, first) = used_server();
    let (server, second) = (Running::start(&config), dir.path().join("second"));
    server.put(2);
    assert!(server.ask(Action::Add, &first.join("00"), true).unwrap_err().contains("overlaps"));
    fs::create_dir_all(second.join("lost+found")).unwrap();
    fs::write(second.join("photo"), "").unwrap();
    assert!(server.ask(Action::Add, &second, false).unwrap_err().contains("is not empty"));
    assert_eq!(server.list().disks.len(), 1);
    fs::remove_file(second.join("photo")).unwrap();
    server.ask(Action::Add, &second, false).unwrap();
    assert!(server.ask(Action::Retire, &first, false).unwrap_err().contains("drain it first"));
    assert!(is_open(&first));
    assert_eq!(server.ask(Action::Retire, &first, true).unwrap().disks.len(), 1);
    assert!(!is_open(&first) && !server.has(1));
    server.put(3);
    server.ask(Action::Add, &first, false).unwrap();
    assert!((1..=3).all(|chunk| server.has(chunk)));
}

#[test]
fn failed_disk_is_closed_and_may_return_elsewhere() {
    let (_dir, config, disk) = used_server();
    let server = Running::start(&config);
    server.put(2);
    let away = unmount(&disk);
    eventually(|| server.list().disks[0].failed && !is_open(&away));
    server.ask(Action::Add, &away, false).unwrap();
    assert!(server.has(1));
}

#[test]
fn late_disk_is_taken_up_in_its_mode() {
    let (_dir, config, disk) = used_server();
    Running::start(&config).ask(Action::Drain, &disk, false).unwrap();
    let away = unmount(&disk);
    let server = Running::start(&config);
    let status = server.list().disks.remove(0);
    assert!(status.failed && status.reason.contains("not mounted"), "{status:?}");
    assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);
    fs::rename(away, &disk).unwrap();
    eventually(|| server.list().disks[0].state() == pb::DiskState::Draining);
    assert!(server.has(1));
}

#[test]
fn server_without_its_directory_continues_from_its_disks() {
    let ((_dir, config, disk), (_other_dir, _, other)) = (used_server(), used_server());
    let uuid = Running::start(&config).list().uuid;
    fs::remove_dir_all(&config.data).unwrap();
    let refusal = |config| ChunkServer::start(config).unwrap_err().to_string();
    assert!(refusal(Config { cluster_id: "ab".repeat(16), ..config.clone() }).contains("another cluster"));
    assert!(refusal(Config { disks: vec![disk, other], ..config.clone() }).contains("another server"));
    let server = Running::start(&config);
    assert_eq!(server.list().uuid, uuid);
    assert!(server.has(1));
}
