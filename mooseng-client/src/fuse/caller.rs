//! Facts about a calling thread that FUSE does not carry, read from `/proc` (`proc(5)`). Only rare requests need them.

use std::fs;

const CAP_FOWNER: u32 = 3;
const CAP_FSETID: u32 = 4;
const CAP_LINUX_IMMUTABLE: u32 = 9;
const CAP_SYS_ADMIN: u32 = 21;

/// The ids that come with a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ids {
    pub(super) thread: u32,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
}

/// What a caller may do with the set-user-ID and set-group-ID bits, inode flags and trusted attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Credentials {
    pub(super) groups: Vec<u32>,
    /// `CAP_FSETID`.
    pub(super) keeps_set_id: bool,
    /// `CAP_FOWNER`.
    pub(super) acts_as_owner: bool,
    /// `CAP_LINUX_IMMUTABLE`.
    pub(super) sets_flags: bool,
    /// `CAP_SYS_ADMIN`.
    pub(super) sees_trusted: bool,
}

impl Ids {
    pub(super) fn of(request: &fuser::Request) -> Self {
        Self { thread: request.pid(), uid: request.uid(), gid: request.gid() }
    }

    /// Without `/proc`, root has all capabilities and a caller has only its primary group.
    pub(super) fn credentials(self) -> Credentials {
        let status = status(self.thread);
        // Capabilities in another user namespace do not count here.
        let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/user")).ok();
        let is_root = self.uid == Some(0);
        let is_local = is_root || namespace(&self.thread.to_string()) == namespace("self");
        let capabilities = mask(&status, "CapEff:").filter(|_| is_local);
        let has = |capability: u32| capabilities.map_or(is_root, |mask| mask >> capability & 1 == 1);
        let groups = field(&status, "Groups:").unwrap_or_default().split_whitespace();
        Credentials {
            groups: groups.filter_map(|group| group.parse().ok()).chain(self.gid).collect(),
            keeps_set_id: has(CAP_FSETID),
            acts_as_owner: has(CAP_FOWNER),
            sets_flags: has(CAP_LINUX_IMMUTABLE),
            sees_trusted: has(CAP_SYS_ADMIN),
        }
    }
}

/// Whether `SIGKILL` is pending. The kernel also sets it for other signals that end a process without a core dump.
pub(super) fn is_killed(thread: u32) -> bool {
    let status = status(thread);
    let pending = ["SigPnd:", "ShdPnd:"].into_iter().filter_map(|name| mask(&status, name));
    pending.fold(0, |all, mask| all | mask) >> (libc::SIGKILL - 1) & 1 == 1
}

/// Whether the thread is blocked outside any system call, which means in a page fault.
pub(super) fn is_faulting(thread: u32) -> bool {
    fs::read_to_string(format!("/proc/{thread}/syscall")).is_ok_and(|call| call.starts_with("-1 "))
}

fn status(thread: u32) -> String {
    // A thread's name need not be UTF-8.
    String::from_utf8_lossy(&fs::read(format!("/proc/{thread}/status")).unwrap_or_default()).into_owned()
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn mask(status: &str, name: &str) -> Option<u64> {
    u64::from_str_radix(field(status, name)?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_thread_falls_back_to_request_ids() {
        let of = |uid| Ids { thread: 0, uid: Some(uid), gid: Some(5) }.credentials();
        assert_eq!(
            of(0),
            Credentials {
                groups: vec![5],
                keeps_set_id: true,
                acts_as_owner: true,
                sets_flags: true,
                sees_trusted: true
            }
        );
        assert_eq!(
            of(1),
            Credentials {
                groups: vec![5],
                keeps_set_id: false,
                acts_as_owner: false,
                sets_flags: false,
                sees_trusted: false
            }
        );
        assert!(!is_killed(0) && !is_faulting(0));
    }

    #[test]
    fn killed_process_is_detected() {
        let mut child = std::process::Command::new("sleep").arg("100").spawn().unwrap();
        assert!(!is_killed(child.id()));
        child.kill().unwrap();
        assert!(is_killed(child.id()));
        child.wait().unwrap();
    }
}
