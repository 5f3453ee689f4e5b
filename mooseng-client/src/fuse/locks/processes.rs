//! Finds the process of a calling thread in `/proc` (`proc(5)`). Only lock requests name it.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use crate::lock;

/// How long results are kept, which also bounds their number. The kernel reuses a thread's id only after all others.
const KEPT_FOR: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
struct Known {
    since: Duration,
    processes: HashMap<u32, Option<u32>>,
}

/// The processes of recent callers.
#[derive(Debug, Default)]
pub(super) struct Processes(Mutex<Known>);

impl Processes {
    /// Returns a thread's process, if `/proc` tells. Both are 0 outside the mount's pid namespace.
    pub(super) fn of(&self, thread: u32, now: Duration) -> Option<u32> {
        if thread == 0 {
            return Some(0);
        }
        let mut known = lock(&self.0);
        if now >= known.since + KEPT_FOR {
            known.since = now;
            known.processes.clear();
        }
        *known.processes.entry(thread).or_insert_with(|| {
            let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
            String::from_utf8_lossy(&status)
                .lines()
                .find_map(|line| line.strip_prefix("Tgid:"))?
                .trim()
                .parse()
                .ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_belongs_to_its_process() {
        let link = std::fs::read_link("/proc/thread-self").unwrap();
        let own = link.file_name().unwrap().to_str().unwrap().parse().unwrap();
        let found = [own, 0, u32::MAX].map(|thread| Processes::default().of(thread, Duration::ZERO));
        assert_eq!(found, [Some(std::process::id()), Some(0), None]);
    }
}
