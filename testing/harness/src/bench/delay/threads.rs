//! The processor time of each thread during a phase, from its `schedstat`.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, panic, thread};

use anyhow::Result;

use super::Spent;
use crate::shell::procfs;

/// A thread that ends during the phase loses at most this much. The totals are those of the processes, and lose nothing.
const INTERVAL: Duration = Duration::from_millis(500);

/// Each thread's time since its start, by its id.
type Threads = BTreeMap<u32, Spent>;

/// Runs `work`, and returns its result with the time that each thread of the processes has used meanwhile.
pub(super) fn during<T>(pids: &[u32], work: impl FnOnce() -> Result<T>) -> Result<(T, Vec<Spent>)> {
    let before = sample(pids);
    let (running, ended) = sync_channel::<()>(0);
    let (done, mut latest) = thread::scope(|scope| {
        let sampler = scope.spawn(move || {
            let mut latest = Threads::new();
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                latest.extend(sample(pids));
            }
            latest.extend(sample(pids));
            latest
        });
        let done = work();
        drop(running);
        (done, sampler.join().unwrap_or_else(|error| panic::resume_unwind(error)))
    });
    for (id, spent) in &mut latest {
        spent.seconds -= before.get(id).map_or(0.0, |earlier| earlier.seconds);
    }
    Ok((done?, latest.into_values().collect()))
}

fn sample(pids: &[u32]) -> Threads {
    let mut threads = Threads::new();
    for pid in pids {
        let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads.extend(entries.filter_map(|entry| read(*pid, entry.file_name().to_str()?.parse().ok()?)));
    }
    threads
}

/// Returns `None` if the thread has ended.
fn read(pid: u32, id: u32) -> Option<(u32, Spent)> {
    let nanoseconds: f64 =
        procfs::read(pid, &format!("task/{id}/schedstat")).split(' ').next()?.parse().ok()?;
    let name = procfs::read(pid, &format!("task/{id}/comm")).trim().to_owned();
    Some((id, Spent { pid, name, seconds: nanoseconds / 1e9 }))
}
