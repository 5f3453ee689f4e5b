//! Closes the descriptors of a dead worker, on kernels that cannot resend requests (docs/design/surviving-mount.md).
//!
//! There, the requests that a worker has read end only when its clone of the device is closed. A thread of the dead
//! worker that waits in an invalidation for such a request cannot exit, and keeps the descriptors open. A second
//! process therefore shares the table of descriptors, and closes them when the worker dies.

use std::io;
use std::ptr::null_mut;

use rustix::process::{Pid, Signal, chdir, getpid, getppid, set_parent_process_death_signal};

/// The descriptors below this number are closed. A worker opens those of the device at its start, so they are among
/// them.
const DESCRIPTORS_MAX: libc::c_int = 4096;

/// Starts the process. The calling thread must last as long as the worker, and be killable at any time.
#[expect(unsafe_code, reason = "no library starts a process that shares the descriptors")]
pub(super) fn start() -> io::Result<()> {
    let worker = getpid();
    let flags = libc::c_long::from(libc::CLONE_FILES | libc::SIGCHLD);
    // SAFETY: without `CLONE_VM` and a new stack this is a `fork`. The child makes only system calls, and never returns.
    match unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) } {
        0 => close_after(worker),
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Runs in the child: waits for the worker's death, and closes its descriptors. A child of a process with threads may
/// make only system calls.
#[expect(unsafe_code, reason = "the descriptors have owners in the worker")]
fn close_after(worker: Pid) -> ! {
    let signals = block_signals();
    chdir(c"/").ok();
    set_parent_process_death_signal(Some(Signal::HUP)).ok();
    // The loop waits for the death signal, because `getppid` returns the worker until its last thread has gone.
    // `getppid` only detects a worker that was gone before the signal was requested.
    while getppid() == Some(worker) && await_signal(&signals) != (libc::SIGHUP, worker.as_raw_pid()) {}
    for descriptor in 0..DESCRIPTORS_MAX {
        // SAFETY: the process that used the descriptor has been killed.
        unsafe { libc::close(descriptor) };
    }
    // SAFETY: the call runs none of the worker's code.
    unsafe { libc::_exit(0) }
}

/// Keeps the worker's handlers from running here. Returns the set of all signals.
#[expect(unsafe_code, reason = "no library in use offers these calls")]
fn block_signals() -> libc::sigset_t {
    // SAFETY: zeros are a valid set.
    let mut signals: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: the set outlives the call.
    unsafe { libc::sigfillset(&raw mut signals) };
    // SAFETY: the same.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const signals, null_mut()) };
    signals
}

/// Returns the next signal and its sender.
#[expect(unsafe_code, reason = "no library in use offers this call")]
fn await_signal(signals: &libc::sigset_t) -> (libc::c_int, libc::pid_t) {
    // SAFETY: zeros are valid in every field.
    let mut cause: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: both structures outlive the call.
    let signal = unsafe { libc::sigwaitinfo(signals, &raw mut cause) };
    // SAFETY: the field is an initialised number for every kind of signal.
    (signal, unsafe { cause.si_pid() })
}
