//! Facts about a calling thread that FUSE does not carry, read from `/proc` (`proc(5)`).

use std::fs;
use std::sync::LazyLock;
use std::time::Duration;

use mooseng_env::procfs::{field, flags, mask, own_status, read, status};
use mooseng_env::{Clock, waits};

/// The task flags `PF_EXITING` and `PF_SIGNALED`.
const EXITING_BY_SIGNAL: u64 = 0x404;
const IGNORED_BY_DEFAULT: u64 =
    bit(libc::SIGCHLD) | bit(libc::SIGCONT) | bit(libc::SIGURG) | bit(libc::SIGWINCH);
const STOPPING: u64 = bit(libc::SIGSTOP) | bit(libc::SIGTSTP) | bit(libc::SIGTTIN) | bit(libc::SIGTTOU);
/// `/proc` shows a system call only once its thread sleeps, and a request can preempt its own caller. On a busy machine
/// that thread needs up to this many pauses to run again.
const BLOCK_PAUSES_MAX: u32 = 200;
const BLOCK_PAUSE: Duration = Duration::from_millis(1);
/// The number of a process's descriptors that are searched, since a request waits meanwhile.
const SEARCHED_MAX: usize = 4096;
/// The system calls that can write to a file, and never truncate one.
const WRITE_CALLS: [libc::c_long; 9] = [
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_io_submit,
    libc::SYS_splice,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
];

/// The ids that come with a request.
pub(super) type Ids = crate::posix::Ids<'static>;

/// Returns the thread that has sent a request, or 0 if `/proc` does not show it under its number.
pub(super) fn thread(request: &fuser::Request) -> u32 {
    thread_with_id(request.pid())
}

/// The same for the process id in a request's header.
pub(super) fn thread_with_id(id: u32) -> u32 {
    static IS_FOREIGN: LazyLock<bool> = LazyLock::new(|| is_from_outer_namespace(&own_status()));
    if *IS_FOREIGN { 0 } else { id }
}

/// `NSpid` lists a process's numbers from the namespace of `/proc` down to its own.
fn is_from_outer_namespace(status: &str) -> bool {
    field(status, "NSpid:").is_some_and(|numbers| numbers.split_whitespace().count() > 1)
}

/// Whether a signal is ending the thread, or will when its call returns. False if `/proc` does not tell.
pub(super) fn is_killed(thread: u32) -> bool {
    has_fatal_signal(&status(thread))
        || flags(thread).is_some_and(|flags| flags & EXITING_BY_SIGNAL == EXITING_BY_SIGNAL)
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

/// Returns the first 15 bytes of the name of the thread's program.
pub(super) fn name(thread: u32) -> String {
    read(thread, "comm").trim_end().to_owned()
}

/// Whether the thread belongs to `umount(8)`.
pub(super) fn is_umount(thread: u32) -> bool {
    name(thread) == "umount"
}

/// Whether the thread is known to be blocked in a system call other than `umount(2)`.
pub(super) fn is_outside_unmount(thread: u32) -> bool {
    let number = read(thread, "syscall").split(' ').next().and_then(|it| it.parse::<libc::c_long>().ok());
    number.is_some_and(|number| number != libc::SYS_umount2)
}

/// Whether a thread that waits for a reply is in a `stat` of a path, rather than of a descriptor. Returns `None` for
/// other calls, and if `/proc` does not tell.
pub(super) fn stats_path(thread: u32, clock: &dyn Clock) -> Option<bool> {
    is_stat_of_path(&blocked_call(thread, clock)?)
}

/// Whether a thread that waits for a reply is in a direct write. Returns `None` if `/proc` does not tell.
pub(super) fn is_writing(thread: u32, clock: &dyn Clock) -> Option<bool> {
    // Only root may read a stack. It also tells for io_uring's threads, and for one that has not gone to sleep yet.
    let by_stack = || is_write_stack(&read(thread, "stack"));
    by_stack().or_else(|| {
        let syscall = blocked_call(thread, clock);
        by_stack().or_else(|| is_write_call(&syscall?))
    })
}

fn is_write_stack(stack: &str) -> Option<bool> {
    let is_writing = stack.contains("fuse_direct_IO");
    (is_writing || stack.contains("fuse_setattr")).then_some(is_writing)
}

fn is_write_call(syscall: &str) -> Option<bool> {
    // A thread of io_uring has no program counter, and shows the call in which it was started.
    let number = syscall.split(' ').next()?.parse().ok().filter(|_| !syscall.trim_end().ends_with(" 0x0"))?;
    // `io_uring_enter` may do either, and a 32-bit program has other numbers.
    let is_writing = WRITE_CALLS.contains(&number);
    (is_writing || number == libc::SYS_ftruncate).then_some(is_writing)
}

/// Whether `/proc` shows that the thread has a descriptor with `O_DIRECT`, or one of io_uring.
pub(super) fn uses_direct_io(thread: u32) -> bool {
    descriptors(thread).any(|(_, info)| {
        field(&info, "SqMask:").is_some()
            || open_flags(&info).is_some_and(|flags| flags & libc::O_DIRECT != 0)
    })
}

/// Lists the number and the `fdinfo` of a thread's first descriptors.
pub(super) fn descriptors(thread: u32) -> impl Iterator<Item = (u64, String)> {
    let entries = fs::read_dir(format!("/proc/{thread}/fdinfo")).into_iter().flatten().flatten();
    let describe = |entry: fs::DirEntry| {
        Some((entry.file_name().to_str()?.parse().ok()?, fs::read_to_string(entry.path()).ok()?))
    };
    entries.filter_map(describe).take(SEARCHED_MAX)
}

pub(super) fn open_flags(fdinfo: &str) -> Option<i32> {
    i32::from_str_radix(field(fdinfo, "flags:")?, 8).ok()
}

/// Returns a thread's system call, once the thread sleeps.
fn blocked_call(thread: u32, clock: &dyn Clock) -> Option<String> {
    for _ in 0..BLOCK_PAUSES_MAX {
        let syscall = read(thread, "syscall");
        if !syscall.starts_with("running") {
            return Some(syscall);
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

/// Whether the thread may have something mounted at or below an entry with this name in a FUSE file system. True if `/proc`
/// does not tell.
pub(super) fn may_have_mount_below(thread: u32, name: &[u8]) -> bool {
    let table = read(thread, "mountinfo");
    table.is_empty() || has_mount_below(&table, &String::from_utf8_lossy(name))
}

fn has_mount_below(table: &str, name: &str) -> bool {
    // The fields are the id, the parent's id, two others and the mount point. The type follows a dash.
    let mounts: Vec<Vec<&str>> = table.lines().map(|line| line.split(' ').collect()).collect();
    let is_fuse = |mount: &&Vec<&str>| {
        mount.iter().skip_while(|it| **it != "-").nth(1).is_some_and(|it| it.starts_with("fuse"))
    };
    let escaped =
        name.replace('\\', r"\134").replace(' ', r"\040").replace('\t', r"\011").replace('\n', r"\012");
    mounts.iter().filter(is_fuse).any(|outer| {
        let inner = mounts.iter().filter(|it| it.get(1) == outer.first());
        let mut paths = inner.filter_map(|it| it.get(4)?.strip_prefix(outer.get(4)?));
        paths.any(|path| path.split('/').any(|component| component == escaped))
    })
}

/// Returns the arguments of the thread's program, each followed by a NUL byte.
pub(super) fn command_line(thread: u32) -> String {
    read(thread, "cmdline")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_or_call_distinguishes_a_write_from_a_truncation() {
        let call =
            |number: libc::c_long, counter: &str| is_write_call(&format!("{number} 0x3 0x7ffc {counter}\n"));
        assert_eq!(
            [libc::SYS_io_submit, libc::SYS_ftruncate].map(|it| call(it, "0x7f10")),
            [Some(true), Some(false)]
        );
        assert_eq!((call(libc::SYS_write, "0x0"), is_write_call("")), (None, None));
        assert_eq!(call(libc::SYS_io_uring_enter, "0x7f10"), None);
        let stacks = ["fuse_do_setattr\nfuse_direct_IO", "fuse_do_setattr\nfuse_setattr\nnotify_change", ""];
        assert_eq!(stacks.map(is_write_stack), [Some(true), Some(false), None]);
    }

    #[test]
    fn descriptor_with_o_direct_is_found() {
        let of_child = |flags| {
            let (_input, output) = std::io::pipe().unwrap();
            rustix::fs::fcntl_setfl(&output, flags).unwrap();
            let mut child = std::process::Command::new("sleep").arg("100").stdout(output).spawn().unwrap();
            let is_found = uses_direct_io(child.id());
            child.kill().unwrap();
            child.wait().unwrap();
            is_found
        };
        assert_eq!([rustix::fs::OFlags::DIRECT, rustix::fs::OFlags::empty()].map(of_child), [true, false]);
        assert!(!uses_direct_io(0));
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
        let (child, term) = (bit(libc::SIGCHLD), bit(libc::SIGTERM));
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
