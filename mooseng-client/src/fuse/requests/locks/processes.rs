//! Finds the process, the ancestors and the open files of a calling thread in `/proc` (`proc(5)`).

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use mooseng_env::procfs;
use mooseng_types::InodeId;
use parking_lot::{Mutex, MutexGuard};

/// How long results are kept, which also bounds their number. The kernel reuses a thread's id only after all other ids,
/// so a result is unlikely to describe another thread within this time.
const KEPT_FOR: Duration = Duration::from_millis(500);
const ANCESTORS_MAX: usize = 64;

#[derive(Debug, Default)]
struct Known {
    since: Duration,
    processes: HashMap<u32, Option<u32>>,
    parents: HashMap<u32, Option<u32>>,
    /// By thread, files that it did not have open.
    unopened: HashMap<u32, BTreeSet<InodeId>>,
}

/// The processes of recent callers.
#[derive(Debug, Default)]
pub(super) struct Processes(Mutex<Known>);

impl Processes {
    fn known(&self, now: Duration) -> MutexGuard<'_, Known> {
        let mut known = self.0.lock();
        if now >= known.since + KEPT_FOR {
            *known = Known { since: now, ..Known::default() };
        }
        known
    }

    /// Whether `/proc` shows that a thread has one of these files open. It compares only inode numbers. That suffices
    /// because the files are not in the root cell, so their numbers are beyond those of local file systems.
    pub(super) fn has_open(&self, thread: u32, files: BTreeSet<InodeId>, now: Duration) -> bool {
        if self.known(now).unopened.get(&thread) == Some(&files) {
            return false;
        }
        let inode = |entry: std::fs::DirEntry| {
            let info = std::fs::read_to_string(entry.path()).ok()?;
            procfs::number(&info, "ino:").map(InodeId::from_raw)
        };
        let descriptors = std::fs::read_dir(format!("/proc/{thread}/fdinfo")).into_iter().flatten().flatten();
        let is_open = descriptors.filter_map(inode).any(|inode| files.contains(&inode));
        if !is_open {
            self.known(now).unopened.insert(thread, files);
        }
        is_open
    }

    /// Returns a thread's process; `None` if `/proc` does not show it. A caller outside the mount's pid namespace has
    /// thread 0, and gets process 0.
    pub(super) fn of(&self, thread: u32, now: Duration) -> Option<u32> {
        if thread == 0 {
            return Some(0);
        }
        if let Some(process) = self.known(now).processes.get(&thread) {
            return *process;
        }
        // Every request that changes something needs the mutex, so it is not held during this read, which may wait.
        let process = status_number(thread, "Tgid:");
        self.known(now).processes.insert(thread, process);
        process
    }

    /// Returns the processes above a thread's, without the first process, which adopts orphans.
    pub(super) fn ancestors(&self, thread: u32, now: Duration) -> impl Iterator<Item = u32> {
        let parent = move |id: &u32| {
            if let Some(parent) = self.known(now).parents.get(id) {
                return *parent;
            }
            let parent = status_number(*id, "PPid:");
            self.known(now).parents.insert(*id, parent);
            parent
        };
        std::iter::successors(parent(&thread), parent).take_while(|id| *id > 1).take(ANCESTORS_MAX)
    }
}

fn status_number(thread: u32, key: &str) -> Option<u32> {
    procfs::number(&procfs::status(thread), key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_descends_from_this_process() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let found =
            [child.id(), 0].map(|thread| Processes::default().ancestors(thread, Duration::ZERO).next());
        child.wait().unwrap();
        assert_eq!(found, [Some(std::process::id()), None]);
    }

    #[test]
    fn thread_belongs_to_its_process() {
        let link = std::fs::read_link("/proc/thread-self").unwrap();
        let own = link.file_name().unwrap().to_str().unwrap().parse().unwrap();
        let found = [own, 0, u32::MAX].map(|thread| Processes::default().of(thread, Duration::ZERO));
        assert_eq!(found, [Some(std::process::id()), Some(0), None]);
    }
}
