//! The sizes that a server chooses for its disks.

use std::fs;
use std::time::Instant;

use mooseng_chunkserver::{ChunkServer, Config};

use crate::support::{TIMEOUT, config};

fn has_thread(name: &str) -> bool {
    let mut threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    threads.any(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|comm| comm.trim() == name))
}

#[test]
fn flash_gets_at_least_eight_threads_by_default() {
    let dir = tempfile::tempdir().unwrap();
    let io_threads_per_disk = Config::default().io_threads_per_disk;
    let config = Config { labels: vec!["ssd".into()], io_threads_per_disk, ..config(dir.path(), vec![]) };
    let _server = ChunkServer::start(config).unwrap();
    // A thread names itself once it runs. The servers of the other tests have fewer.
    let begun = Instant::now();
    while !has_thread("disk1.7") {
        assert!(begun.elapsed() < TIMEOUT, "the disk has no eighth thread");
        std::thread::yield_now();
    }
}
