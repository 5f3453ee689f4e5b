//! The chunkserver program with few file descriptors.

use std::fs::{self, File};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::ChunkCause;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::program::write_config;
use crate::support::{TIMEOUT, caller, fault, pattern, read, token, write, write_request};

/// A chunkserver process that is killed when this is dropped.
struct Program {
    child: Child,
    address: String,
    limit: u64,
    _dir: tempfile::TempDir,
}

impl Program {
    /// Starts it with a hard limit of `limit` descriptors.
    fn start(limit: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (config, log) = (dir.path().join("config.toml"), dir.path().join("log"));
        fs::write(&config, write_config(dir.path(), "127.0.0.1:0")).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit -n {limit} && exec \"$0\" --config \"$1\"")]);
        command
            .arg(std::env::var("CARGO_BIN_EXE_mooseng-chunkserver").unwrap())
            .arg(config)
            .env("MOOSENG_LOG", "info");
        let child = command.stderr(File::create(&log).unwrap()).spawn().unwrap();
        let mut program = Self { child, address: String::new(), limit, _dir: dir };
        program.address = eventually("the server to start", || {
            let log = fs::read_to_string(&log).unwrap();
            Some(log.split_once("address=")?.1.split_once(' ')?.0.to_owned())
        });
        program
    }

    fn connect(&self) -> FrameStream {
        let connect = || FrameStream::connect(&self.address, &caller(Role::Client), TIMEOUT);
        eventually("a connection", || unless_busy(connect())).0
    }

    fn set_soft_limit(&self, current: u64) {
        let limit = Rlimit { current: Some(current), maximum: Some(self.limit) };
        prlimit(Some(Pid::from_child(&self.child)), Resource::Nofile, limit).unwrap();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        drop((self.child.kill(), self.child.wait()));
    }
}

fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(done) = attempt() {
            return done;
        }
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

/// `None` if a client would retry.
fn unless_busy<T>(result: Result<T, CallError>) -> Option<T> {
    let is_busy = result.as_ref().is_err_and(|error| fault(error) == Some((0, ChunkCause::Busy)));
    (!is_busy).then(|| result.unwrap())
}

fn put(client: &mut FrameStream, chunk: u64) -> Result<(), CallError> {
    let bytes = pattern(1000, chunk as u8);
    write(client, &write_request(&token(chunk, 1, 1, true), chunk, 0, &bytes, &[]), &bytes)
}

fn check(client: &mut FrameStream, chunk: u64) -> Result<(), CallError> {
    read(client, chunk, 1, 0, 1000).map(|(_, bytes)| assert!(bytes == pattern(1000, chunk as u8)))
}

#[test]
fn sync_succeeds_without_free_descriptor() {
    let server = Program::start(1024);
    let mut client = server.connect();
    put(&mut client, 1).unwrap();
    server.set_soft_limit(3);
    // The first sync of a new copy syncs its directory.
    let sync = pb::SyncChunkRequest { token: token(1, 1, 1, false), chunk: 1, ..Default::default() };
    client.call(&sync, &[], TIMEOUT).unwrap();
    assert_eq!(unless_busy(put(&mut client, 2)), None);
    server.set_soft_limit(1024);
    put(&mut client, 2).unwrap();
    [1, 2].into_iter().try_for_each(|chunk| check(&mut client, chunk)).unwrap();
}

#[test]
fn copies_may_outnumber_descriptors() {
    let server = Program::start(128);
    let mut client = server.connect();
    for chunk in 1..=150 {
        eventually("a write", || unless_busy(put(&mut client, chunk)));
    }
    for chunk in 1..=150 {
        eventually("a read", || unless_busy(check(&mut client, chunk)));
    }
    eventually("a new client", || unless_busy(check(&mut server.connect(), 1)));
}

#[test]
fn two_hundred_pooling_clients_are_all_served() {
    mooseng_env::daemon::raise_open_files();
    let server = Program::start(1024);
    put(&mut server.connect(), 1).unwrap();
    // As a mount does: a request on a connection that the server has closed is repeated on a new one.
    let request = |stream: &mut FrameStream| {
        eventually("a read", || check(stream, 1).map_err(|_| *stream = server.connect()).ok());
    };
    let client = |_| {
        let mut pool: Vec<_> = (0..6).map(|_| server.connect()).collect();
        pool.iter_mut().for_each(request);
        pool
    };
    // 1,200 connections, of which the server can hold 256.
    let mut clients: Vec<_> = (0..200).map(client).collect();
    clients.iter_mut().for_each(|pool| request(&mut pool[0]));
}
