//! Facts about a calling thread that FUSE does not carry, read from `/proc` (`proc(5)`). Only rare requests need them.

use std::fs;
use std::time::Duration;

use mooseng_env::{Clock, waits};
use mooseng_types::{Export, Squash};

use crate::types::Caller;

const CAP_DAC_OVERRIDE: u32 = 1;
const CAP_FOWNER: u32 = 3;
const CAP_FSETID: u32 = 4;
const CAP_LINUX_IMMUTABLE: u32 = 9;
const CAP_SYS_ADMIN: u32 = 21;
/// The task flags `PF_EXITING` and `PF_SIGNALED`.
const EXITING_BY_SIGNAL: u64 = 0x404;
const IGNORED_BY_DEFAULT: u64 =
    bit(libc::SIGCHLD) | bit(libc::SIGCONT) | bit(libc::SIGURG) | bit(libc::SIGWINCH);
const STOPPING: u64 = bit(libc::SIGSTOP) | bit(libc::SIGTSTP) | bit(libc::SIGTTIN) | bit(libc::SIGTTOU);
/// `/proc` shows a system call only once its thread sleeps, and a request can preempt its own caller. On a busy machine
/// that thread needs up to this many pauses to run again.
const BLOCK_PAUSES_MAX: u32 = 200;
const BLOCK_PAUSE: Duration = Duration::from_millis(1);

/// The ids that come with a request, after squash.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ids {
    pub(super) thread: u32,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
    /// Under any squash the caller has no capabilities.
    pub(super) squash: Squash,
    /// Whether the anonymous identity has replaced one of the ids.
    pub(super) is_mapped: bool,
    /// Whether it has replaced the uid.
    pub(super) is_user_mapped: bool,
    anon_gid: u32,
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

/// Whether a caller is exempt from permissions and the sticky bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Privilege {
    None,
    Full,
    /// It has some capabilities, has them in another user namespace, or is hidden.
    Unknown,
}

impl Ids {
    pub(super) fn of(request: &fuser::Request) -> Self {
        Self::new(request.pid(), request.uid(), request.gid())
    }

    pub(super) fn new(thread: u32, uid: Option<u32>, gid: Option<u32>) -> Self {
        Self { thread, uid, gid, squash: Squash::None, is_mapped: false, is_user_mapped: false, anon_gid: 0 }
    }

    /// Applies an export's squash, or all squash if `squashes_all`.
    pub(super) fn squashed(self, export: &Export, squashes_all: bool) -> Self {
        let squash = if squashes_all { Squash::All } else { export.squash };
        if squash == Squash::None {
            return self;
        }
        let uid =
            Some(self.uid.filter(|_| !squashes_all).map_or(export.anon_uid, |uid| export.squash_uid(uid)));
        let gid =
            Some(self.gid.filter(|_| !squashes_all).map_or(export.anon_gid, |gid| export.squash_gid(gid)));
        let is_user_mapped = squash == Squash::All || uid != self.uid;
        let is_mapped = is_user_mapped || gid != self.gid;
        Self { thread: self.thread, uid, gid, squash, is_mapped, is_user_mapped, anon_gid: export.anon_gid }
    }

    /// Returns the owner of a new object, for which the kernel has named `owner`.
    pub(super) fn owner(self, owner: Caller) -> Caller {
        self.uid.zip(self.gid).filter(|_| self.is_mapped).map_or(owner, |(uid, gid)| Caller { uid, gid })
    }

    /// Whether the caller's supplementary groups and capabilities are unknown, as for one in another pid namespace.
    pub(super) fn is_hidden(self) -> bool {
        self.squash != Squash::All && status(self.thread).is_empty()
    }

    /// Returns the caller's groups.
    pub(super) fn groups(self) -> Vec<u32> {
        if self.squash == Squash::All { vec![self.anon_gid] } else { self.credentials().groups }
    }

    pub(super) fn privilege(self) -> Privilege {
        let full = 1 << CAP_DAC_OVERRIDE | 1 << CAP_FOWNER;
        match mask(&status(self.thread), "CapEff:") {
            Some(0) => Privilege::None,
            Some(mask) if mask & full == full && self.shares_user_namespace() => Privilege::Full,
            _ => Privilege::Unknown,
        }
    }

    /// Capabilities in another user namespace do not count here.
    fn shares_user_namespace(self) -> bool {
        let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/user")).ok();
        namespace(&self.thread.to_string()) == namespace("self")
    }

    /// Without `/proc`, root has all capabilities and a caller has only its primary group.
    pub(super) fn credentials(self) -> Credentials {
        let status = if self.squash == Squash::All { String::new() } else { status(self.thread) };
        let is_root = self.uid == Some(0);
        let is_local = is_root || self.squash == Squash::None && self.shares_user_namespace();
        let capabilities = mask(&status, "CapEff:").filter(|_| is_local);
        let has = |capability: u32| capabilities.map_or(is_root, |mask| mask >> capability & 1 == 1);
        let groups = field(&status, "Groups:").unwrap_or_default().split_whitespace();
        let squash = |gid| if gid == 0 && self.squash != Squash::None { self.anon_gid } else { gid };
        Credentials {
            groups: groups.filter_map(|group| group.parse().ok()).map(squash).chain(self.gid).collect(),
            keeps_set_id: has(CAP_FSETID),
            acts_as_owner: has(CAP_FOWNER),
            sets_flags: has(CAP_LINUX_IMMUTABLE),
            sees_trusted: has(CAP_SYS_ADMIN),
        }
    }
}

/// Whether a signal is ending the thread, or will when its call returns. False if `/proc` does not tell.
pub(super) fn is_killed(thread: u32) -> bool {
    let flags = || read(thread, "stat").rsplit_once(')')?.1.split_whitespace().nth(6)?.parse::<u64>().ok();
    has_fatal_signal(&status(thread))
        || flags().is_some_and(|flags| flags & EXITING_BY_SIGNAL == EXITING_BY_SIGNAL)
}

/// The kernel turns a fatal signal into `SIGKILL` only if it dumps no core and no other signal is pending.
fn has_fatal_signal(status: &str) -> bool {
    let of = |name| mask(status, name).unwrap_or(0);
    let survived = of("SigBlk:") | of("SigIgn:") | of("SigCgt:") | IGNORED_BY_DEFAULT | STOPPING;
    // A debugger may discard any other signal.
    let fatal = if of("TracerPid:") == 0 { !survived } else { bit(libc::SIGKILL) };
    pending(status).is_some_and(|pending| pending & fatal != 0)
}

/// Whether a pending signal runs a handler in the thread, stops it or ends it. True if `/proc` does not tell.
pub(super) fn is_signalled(thread: u32) -> bool {
    has_effective_signal(&status(thread))
}

fn has_effective_signal(status: &str) -> bool {
    let of = |name| mask(status, name).unwrap_or(0);
    let ignored = of("SigIgn:") | IGNORED_BY_DEFAULT & !of("SigCgt:");
    pending(status).is_none_or(|pending| pending & !of("SigBlk:") & !ignored != 0)
}

fn pending(status: &str) -> Option<u64> {
    Some(mask(status, "SigPnd:")? | mask(status, "ShdPnd:")?)
}

const fn bit(signal: libc::c_int) -> u64 {
    1 << (signal - 1)
}

/// Whether the thread is blocked outside any system call, which means in a page fault.
pub(super) fn is_faulting(thread: u32) -> bool {
    read(thread, "syscall").starts_with("-1 ")
}

/// Whether the thread belongs to `umount(8)`.
pub(super) fn is_umount(thread: u32) -> bool {
    read(thread, "comm") == "umount\n"
}

/// Whether the thread is known to be blocked in a system call other than `umount(2)`.
pub(super) fn is_outside_unmount(thread: u32) -> bool {
    let number = read(thread, "syscall").split(' ').next().and_then(|it| it.parse::<libc::c_long>().ok());
    number.is_some_and(|number| number != libc::SYS_umount2)
}

/// Whether a thread that waits for a reply is in a `stat` of a path, rather than of a descriptor. Returns `None` for
/// other calls, and if `/proc` does not tell.
pub(super) fn stats_path(thread: u32, clock: &dyn Clock) -> Option<bool> {
    for _ in 0..BLOCK_PAUSES_MAX {
        let syscall = read(thread, "syscall");
        if !syscall.starts_with("running") {
            return is_stat_of_path(&syscall);
        }
        waits::begin();
        clock.sleep(BLOCK_PAUSE);
    }
    None
}

fn is_stat_of_path(syscall: &str) -> Option<bool> {
    let mut words = syscall.split(' ');
    let flags = match words.next()?.parse::<libc::c_long>().ok()? {
        libc::SYS_fstat => return Some(false),
        libc::SYS_statx => words.nth(2),
        #[cfg(target_pointer_width = "64")]
        libc::SYS_newfstatat => words.nth(3),
        _ => None,
    }?;
    Some(u64::from_str_radix(flags.strip_prefix("0x")?, 16).ok()? & libc::AT_EMPTY_PATH as u64 == 0)
}

/// Returns the arguments of the thread's program, each followed by a NUL byte.
pub(super) fn command_line(thread: u32) -> String {
    read(thread, "cmdline")
}

fn status(thread: u32) -> String {
    read(thread, "status")
}

fn read(thread: u32, file: &str) -> String {
    // A thread's name need not be UTF-8.
    String::from_utf8_lossy(&fs::read(format!("/proc/{thread}/task/{thread}/{file}")).unwrap_or_default())
        .into_owned()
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
        let of = |uid| Ids::new(0, Some(uid), Some(5)).credentials();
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
    fn squash_maps_ids_and_removes_capabilities() {
        let export =
            Export { anon_uid: 7, anon_gid: 8, ..Export::new("a", b"/", mooseng_types::InodeId::ROOT) };
        let ids = |id, all| Ids::new(std::process::id(), Some(id), Some(id)).squashed(&export, all);
        assert_eq!([ids(0, false).uid, ids(5, false).uid, ids(5, true).uid], [7, 5, 7].map(Some));
        let root = ids(0, false).credentials();
        assert!(!root.acts_as_owner && !root.sets_flags && !root.groups.contains(&0), "{root:?}");
        assert_eq!(ids(5, true).credentials().groups, [8]);
    }

    #[test]
    fn only_a_signal_with_an_effect_counts() {
        let counts = |pending, blocked: u64, ignored: u64, caught: u64| {
            has_effective_signal(&format!(
                "SigPnd:\t0\nShdPnd:\t{pending:x}\nSigBlk:\t{blocked:x}\nSigIgn:\t{ignored:x}\nSigCgt:\t{caught:x}\n"
            ))
        };
        let (child, term) = (bit(libc::SIGCHLD), bit(libc::SIGTERM));
        assert!(counts(term, 0, 0, 0) && counts(child, 0, 0, child) && counts(bit(libc::SIGTSTP), 0, 0, 0));
        assert!(!counts(0, 0, 0, child) && !counts(child, 0, 0, 0));
        assert!(!counts(term, term, 0, 0) && !counts(term, 0, term, 0));
        assert!(is_signalled(0));
    }

    #[test]
    fn fatal_signal_counts_behind_a_handled_one() {
        let handled = bit(libc::SIGALRM);
        let is_fatal = |signal, more: &str| {
            has_fatal_signal(&format!(
                "SigPnd:\t{handled:x}\nShdPnd:\t{:x}\nSigCgt:\t{handled:x}\n{more}",
                bit(signal)
            ))
        };
        assert_eq!([libc::SIGKILL, libc::SIGTERM, libc::SIGQUIT].map(|it| is_fatal(it, "")), [true; 3]);
        assert_eq!([libc::SIGALRM, libc::SIGCHLD, libc::SIGTSTP].map(|it| is_fatal(it, "")), [false; 3]);
        for more in ["SigBlk:\t4000", "SigIgn:\t4000", "TracerPid:\t9"] {
            assert!(!is_fatal(libc::SIGTERM, more) && is_fatal(libc::SIGKILL, more), "{more}");
        }
    }

    #[test]
    fn stat_of_a_descriptor_is_not_taken_for_a_path() {
        let of =
            |number: libc::c_long, rest: &str| is_stat_of_path(&format!("{number} 0x3 0x7000 {rest} 0x0"));
        assert_eq!(of(libc::SYS_statx, "0x100 0x1fff"), Some(true));
        assert_eq!(of(libc::SYS_statx, "0x1000 0xfff"), Some(false));
        assert_eq!(of(libc::SYS_fstat, "0x0 0x0"), Some(false));
        #[cfg(target_pointer_width = "64")]
        assert_eq!(
            ["0x7000 0x0", "0x8000 0x1000"].map(|it| of(libc::SYS_newfstatat, it)),
            [true, false].map(Some)
        );
        assert_eq!([of(libc::SYS_read, "0x0 0x0"), is_stat_of_path("")], [None; 2]);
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
