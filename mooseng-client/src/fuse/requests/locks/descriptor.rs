//! Watches a process's descriptor through `/proc` (`proc(5)`), for handles whose closes the kernel does not report.

use std::fs;
use std::io::ErrorKind;

use crate::fuse::serving::caller;

/// How often `/proc/TID/syscall` is read at most. It shows `running` instead of the call until the thread has gone to
/// sleep, which may be after its request has arrived.
const READS_MAX: usize = 100;

/// A descriptor whose close ends a process's POSIX locks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Descriptor {
    process: u32,
    number: u64,
    /// The checksum of what identifies the open file.
    identity: u32,
}

impl Descriptor {
    /// Packs the process into the upper half of the first word, and the descriptor's number into the lower half.
    pub(super) fn encode(&self) -> [u64; 2] {
        [u64::from(self.process) << 32 | self.number, self.identity.into()]
    }

    pub(super) fn decode([place, identity]: [u64; 2]) -> Self {
        Self { process: (place >> 32) as u32, number: place & u64::from(u32::MAX), identity: identity as u32 }
    }

    /// Returns the descriptor of the `fcntl` call that `thread` waits in. `None` for an open file description lock, which
    /// outlives the descriptor, and if `/proc` does not tell.
    pub(super) fn of_call(process: u32, thread: u32) -> Option<Self> {
        let mut call = None;
        for _ in 0..READS_MAX {
            let line = fs::read_to_string(format!("/proc/{thread}/syscall")).ok()?;
            std::thread::yield_now();
            if !line.starts_with("running") {
                call = Some(line);
                break;
            }
        }
        let number = posix_lock_call(&call?)?;
        let identity = identity(&fs::read_to_string(format!("/proc/{thread}/fdinfo/{number}")).ok()?);
        Some(Self { process, number, identity })
    }

    /// Returns the other read-only descriptors that `thread` has of the same file.
    pub(super) fn read_only_siblings(&self, thread: u32) -> Vec<Self> {
        let is_sibling = |(number, info): &(u64, String)| {
            let mode = caller::open_flags(info).map(|flags| flags & (libc::O_ACCMODE | libc::O_PATH));
            *number != self.number && mode == Some(libc::O_RDONLY) && identity(info) == self.identity
        };
        caller::descriptors(thread).filter(is_sibling).map(|(number, _)| Self { number, ..*self }).collect()
    }

    /// Whether the process has certainly closed it, or has ended.
    pub(super) fn is_closed(&self) -> bool {
        let Self { process, number, .. } = self;
        let is_closed_in = |task: &str| match fs::read_to_string(format!("{task}/fdinfo/{number}")) {
            Ok(info) => identity(&info) != self.identity,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        // `/proc/PID` shows the descriptors of the first thread, which may have ended before the others. So the
        // descriptor counts as closed only if no other thread has it either.
        is_closed_in(&format!("/proc/{process}"))
            && match fs::read_dir(format!("/proc/{process}/task")) {
                Ok(tasks) => tasks.flatten().all(|task| is_closed_in(&task.path().to_string_lossy())),
                Err(error) => error.kind() == ErrorKind::NotFound,
            }
    }
}

/// Returns the first argument if a line of `/proc/PID/syscall` shows `F_SETLK` or `F_SETLKW`.
fn posix_lock_call(line: &str) -> Option<u64> {
    let mut words = line.split_whitespace();
    let is_fcntl = words.next()?.parse() == Ok(libc::SYS_fcntl);
    let mut arguments = words.map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
    let descriptor = arguments.next()??;
    let command = arguments.next()?? as i32;
    (is_fcntl && matches!(command, libc::F_SETLK | libc::F_SETLKW))
        .then_some(descriptor & u64::from(u32::MAX))
}

/// Returns the checksum of the mount id and the inode number in a descriptor's `fdinfo`.
fn identity(info: &str) -> u32 {
    info.lines()
        .filter(|line| line.starts_with("mnt_id:") || line.starts_with("ino:"))
        .fold(0, |sum, line| crc32c::crc32c_append(sum, line.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn only_posix_lock_calls_are_watched() {
        let call = |number: libc::c_long, command: i32| {
            posix_lock_call(&format!("{number} 0x1f {command:#x} 0x7f 0x0"))
        };
        assert_eq!(call(libc::SYS_fcntl, libc::F_SETLKW), Some(31));
        assert_eq!(call(libc::SYS_fcntl, libc::F_OFD_SETLK), None);
        assert_eq!(call(libc::SYS_flock, libc::F_SETLK), None);
        assert_eq!(posix_lock_call("running"), None);
    }

    #[test]
    fn only_read_only_descriptors_of_the_file_are_siblings() {
        let locked = tempfile::NamedTempFile::new().unwrap();
        let reader = fs::File::open(locked.path()).unwrap();
        let _others = (locked.reopen().unwrap(), fs::File::open("/").unwrap());
        let number = locked.as_raw_fd() as u64;
        let identity = identity(&fs::read_to_string(format!("/proc/self/fdinfo/{number}")).unwrap());
        let process = std::process::id();
        let siblings = Descriptor { process, number, identity }.read_only_siblings(process);
        assert_eq!(
            siblings.iter().map(|sibling| sibling.number).collect::<Vec<_>>(),
            [reader.as_raw_fd() as u64]
        );
    }

    #[test]
    fn close_of_a_descriptor_is_seen() {
        let file = tempfile::tempfile().unwrap();
        let number = file.as_raw_fd() as u64;
        let identity = identity(&fs::read_to_string(format!("/proc/self/fdinfo/{number}")).unwrap());
        let descriptor = Descriptor { process: std::process::id(), number, identity };
        assert!(!descriptor.is_closed());
        assert!(Descriptor { number: 1 << 30, ..descriptor }.is_closed());
    }
}
