//! Reads whose client gives up while they wait for the disk.

use std::fs::{self, File};
use std::time::Duration;

use mooseng_chunkserver::{ChunkServer, Config};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_protocol::transport::FrameStream;
use rustix::fs::{CWD, Mode};
use rustix::net::Shutdown;

use crate::support::{Server, TIMEOUT, config, read_request, token, write, write_request};

const CHUNK: u64 = 7;
/// Longer than a read waits before the server looks whether its client is still there.
const UNANSWERED: Duration = Duration::from_millis(1500);

/// Sends reads until one stays in the disk's queue, and returns its connection and its id.
fn queued_read(server: &Server) -> (FrameStream, u64) {
    for _ in 0..200 {
        let mut stream = server.connect();
        let id = stream.send(&read_request(CHUNK, 1, 0, 4), &[], TIMEOUT).unwrap();
        if stream.receive_reply::<pb::ReadChunkRequest>(id, UNANSWERED).is_err() {
            return (stream, id);
        }
        SystemClock::default().sleep(Duration::from_millis(100));
    }
    panic!("the disk's thread does not block");
}

#[test]
fn read_is_not_executed_after_its_client_has_hung_up() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    let config = Config { disks: vec![disk.clone()], io_threads_per_disk: 1, ..config(dir.path(), vec![]) };
    let server = Server { server: ChunkServer::start(config).unwrap(), dir };
    let request = write_request(&token(CHUNK, 0, 1, true), CHUNK, 0, b"data", &[]);
    write(&mut server.connect(), &request, b"data").unwrap();

    // The next probe opens this pipe, and so blocks the disk's only thread.
    let pipe = disk.join("pipe");
    rustix::fs::mkfifoat(CWD, &pipe, Mode::RUSR | Mode::WUSR).unwrap();
    fs::rename(&pipe, disk.join("identity")).unwrap();
    let (mut stream, id) = queued_read(&server);
    rustix::net::shutdown(stream.socket(), Shutdown::Write).unwrap();
    let _unblocking = File::options().read(true).write(true).open(disk.join("identity")).unwrap();

    let error = stream.receive_reply::<pb::ReadChunkRequest>(id, TIMEOUT).unwrap_err();
    assert!(error.to_string().contains("hung up"), "{error}");
}
