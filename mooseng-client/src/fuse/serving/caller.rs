//! Facts about a calling thread that FUSE does not carry, read from `/proc` (`proc(5)`).
//!
//! Reading `/proc` can block until this mount has answered a request. So only a request's own handler and the
//! monitor's inspections may call these functions.

use std::fs;
use std::sync::LazyLock;

use mooseng_env::procfs::{field, flags, mask, own_status, read, status};

/// The task flags `PF_EXITING` and `PF_SIGNALED`.
const EXITING_BY_SIGNAL: u64 = 0x404;
const IGNORED_BY_DEFAULT: u64 =
    bit(libc::SIGCHLD) | bit(libc::SIGCONT) | bit(libc::SIGURG) | bit(libc::SIGWINCH);
const STOPPING: u64 = bit(libc::SIGSTOP) | bit(libc::SIGTSTP) | bit(libc::SIGTTIN) | bit(libc::SIGTTOU);
/// The number of a process's descriptors that are searched, since a request waits meanwhile.
const SEARCHED_MAX: usize = 4096;

/// The ids that come with a request.
pub(crate) type Ids = crate::library::posix::Ids<'static>;

/// Returns the thread that has sent a request, or 0 if `/proc` does not show it under its number.
pub(crate) fn thread(request: &fuser::Request) -> u32 {
    thread_with_id(request.pid())
}

/// The same for the process id in a request's header.
pub(crate) fn thread_with_id(id: u32) -> u32 {
    static IS_FOREIGN: LazyLock<bool> = LazyLock::new(|| is_from_outer_namespace(&own_status()));
    if *IS_FOREIGN { 0 } else { id }
}

/// Whether `/proc` belongs to an outer pid namespace. `NSpid` lists a process's numbers from the namespace of `/proc`
/// down to its own, so it then has several.
fn is_from_outer_namespace(status: &str) -> bool {
    field(status, "NSpid:").is_some_and(|numbers| numbers.split_whitespace().count() > 1)
}

/// Whether a signal is ending the thread, or will when its call returns. False if `/proc` does not tell.
pub(crate) fn is_killed(thread: u32) -> bool {
    let status = status(thread);
    if has_fatal_signal(&status) {
        return true;
    }
    // The flags are unreadable during an `execve`. They matter only for a thread that has given up its memory.
    let is_exiting = field(&status, "VmSize:").is_none();
    is_exiting && flags(thread).is_some_and(|flags| flags & EXITING_BY_SIGNAL == EXITING_BY_SIGNAL)
}

/// Whether a pending signal will end the thread. Looking for `SIGKILL` is not enough: the kernel turns a fatal signal
/// into `SIGKILL` only if it dumps no core and no other signal is pending.
fn has_fatal_signal(status: &str) -> bool {
    let of = |name| mask(status, name).unwrap_or(0);
    // The thread survives the signals that it blocks, ignores or catches, and those whose default action is not fatal.
    let survived = of("SigBlk:") | of("SigIgn:") | of("SigCgt:") | IGNORED_BY_DEFAULT | STOPPING;
    // A debugger may discard any other signal.
    let fatal = if of("TracerPid:") == 0 { !survived } else { bit(libc::SIGKILL) };
    pending(status).is_some_and(|pending| pending & fatal != 0)
}

/// Whether a pending signal runs a handler in the thread, stops it or ends it. True if `/proc` does not tell.
pub(crate) fn is_signalled(thread: u32) -> bool {
    has_effective_signal(&status(thread))
}

fn has_effective_signal(status: &str) -> bool {
    let of = |name| mask(status, name).unwrap_or(0);
    let ignored = of("SigIgn:") | (IGNORED_BY_DEFAULT & !of("SigCgt:"));
    pending(status).is_none_or(|pending| pending & !of("SigBlk:") & !ignored != 0)
}

fn pending(status: &str) -> Option<u64> {
    Some(mask(status, "SigPnd:")? | mask(status, "ShdPnd:")?)
}

const fn bit(signal: libc::c_int) -> u64 {
    1 << (signal - 1)
}

/// Whether the thread is blocked outside any system call, which means in a page fault.
pub(crate) fn is_faulting(thread: u32) -> bool {
    read(thread, "syscall").starts_with("-1 ")
}

/// Returns the first 15 bytes of the name of the thread's program.
pub(crate) fn name(thread: u32) -> String {
    read(thread, "comm").trim_end().to_owned()
}

/// Whether the thread belongs to `umount(8)`.
pub(crate) fn is_umount(thread: u32) -> bool {
    name(thread) == "umount"
}

/// Whether the thread is known to be blocked in a system call other than `umount(2)`.
pub(crate) fn is_outside_unmount(thread: u32) -> bool {
    let number =
        read(thread, "syscall").split(' ').next().and_then(|number| number.parse::<libc::c_long>().ok());
    number.is_some_and(|number| number != libc::SYS_umount2)
}

/// Whether a thread's truncation is the kernel's rollback of a direct write. Returns `None` unless the mount is root's, and
/// can see the thread.
pub(crate) fn is_rolling_back(thread: u32) -> Option<bool> {
    is_write_stack(&read(thread, "stack"))
}

/// Whether a kernel stack shows a direct write. Returns `None` if it shows neither that nor a change of attributes.
fn is_write_stack(stack: &str) -> Option<bool> {
    let is_writing = stack.contains("fuse_direct_IO");
    (is_writing || stack.contains("fuse_setattr")).then_some(is_writing)
}

/// Lists the number and the `fdinfo` of a thread's first descriptors.
pub(crate) fn descriptors(thread: u32) -> impl Iterator<Item = (u64, String)> {
    let entries = fs::read_dir(format!("/proc/{thread}/fdinfo")).into_iter().flatten().flatten();
    let describe = |entry: fs::DirEntry| {
        Some((entry.file_name().to_str()?.parse().ok()?, fs::read_to_string(entry.path()).ok()?))
    };
    entries.filter_map(describe).take(SEARCHED_MAX)
}

pub(crate) fn open_flags(fdinfo: &str) -> Option<i32> {
    i32::from_str_radix(field(fdinfo, "flags:")?, 8).ok()
}

/// Whether the thread may have something mounted at or below an entry with this name in a FUSE file system. True if `/proc`
/// does not tell.
pub(crate) fn may_have_mount_below(thread: u32, name: &[u8]) -> bool {
    let table = read(thread, "mountinfo");
    table.is_empty() || has_mount_below(&table, &String::from_utf8_lossy(name))
}

fn has_mount_below(table: &str, name: &str) -> bool {
    // The fields are the id, the parent's id, two others and the mount point. The type follows a dash.
    let mounts: Vec<Vec<&str>> = table.lines().map(|line| line.split(' ').collect()).collect();
    let is_fuse = |mount: &&Vec<&str>| {
        mount
            .iter()
            .skip_while(|field| **field != "-")
            .nth(1)
            .is_some_and(|file_system| file_system.starts_with("fuse"))
    };
    // The table has these characters as octal escapes.
    let escaped =
        name.replace('\\', r"\134").replace(' ', r"\040").replace('\t', r"\011").replace('\n', r"\012");
    mounts.iter().filter(is_fuse).any(|outer| {
        // These are the mounts whose parent is the FUSE mount, and then their paths relative to its mount point.
        let inner = mounts.iter().filter(|mount| mount.get(1) == outer.first());
        let mut paths = inner.filter_map(|mount| mount.get(4)?.strip_prefix(outer.get(4)?));
        paths.any(|path| path.split('/').any(|component| component == escaped))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_distinguishes_a_write_from_a_truncation() {
        let stacks = ["fuse_do_setattr\nfuse_direct_IO", "fuse_do_setattr\nfuse_setattr\nnotify_change", ""];
        assert_eq!(stacks.map(is_write_stack), [Some(true), Some(false), None]);
    }

    #[test]
    fn proc_of_an_outer_pid_namespace_is_recognised() {
        assert_eq!(
            ["NSpid:\t4711\t1", "NSpid:\t4711", ""].map(is_from_outer_namespace),
            [true, false, false]
        );
    }

    #[test]
    fn only_a_signal_with_an_effect_counts() {
        let counts = |pending, blocked: u64, ignored: u64, caught: u64| {
            has_effective_signal(&format!(
                "SigPnd:\t0\nShdPnd:\t{pending:x}\nSigBlk:\t{blocked:x}\nSigIgn:\t{ignored:x}\nSigCgt:\t{caught:x}\n"
            ))
        };
        let child = bit(libc::SIGCHLD);
        let term = bit(libc::SIGTERM);
        assert!(counts(term, 0, 0, 0) && counts(child, 0, 0, child) && counts(bit(libc::SIGTSTP), 0, 0, 0));
        assert!(!counts(0, 0, 0, child) && !counts(child, 0, 0, 0));
        assert!(!counts(term, term, 0, 0) && !counts(term, 0, term, 0));
        assert!(is_signalled(0) && !is_killed(0) && !is_faulting(0));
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
        assert_eq!(
            [libc::SIGKILL, libc::SIGTERM, libc::SIGQUIT].map(|signal| is_fatal(signal, "")),
            [true; 3]
        );
        assert_eq!(
            [libc::SIGALRM, libc::SIGCHLD, libc::SIGTSTP].map(|signal| is_fatal(signal, "")),
            [false; 3]
        );
        for more in ["SigBlk:\t4000", "SigIgn:\t4000", "TracerPid:\t9"] {
            assert!(!is_fatal(libc::SIGTERM, more) && is_fatal(libc::SIGKILL, more), "{more}");
        }
    }

    #[test]
    fn mount_counts_for_each_name_on_its_way_inside_the_file_system() {
        let table = "1 0 8:1 / / rw - ext4 a rw\n2 1 0:9 / /mnt rw - fuse.mooseng b rw\n\
                     3 2 0:7 / /mnt/a\\040b/c rw shared:1 - tmpfs c rw\n4 1 0:8 / /tmp rw - tmpfs d rw\n";
        assert_eq!(
            ["a b", "c", "a", "mnt", "tmp"].map(|name| has_mount_below(table, name)),
            [true, true, false, false, false]
        );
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
