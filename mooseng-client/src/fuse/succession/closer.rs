//! Closes the descriptors of a dead worker, on kernels that cannot resend requests (docs/design/surviving-mount.md).
//!
//! There, the requests that a worker has read end only when its clone of the device is closed. A thread that waits in an
//! invalidation for such a request cannot exit, and keeps the table of descriptors. A second process therefore shares it.

use std::io;
use std::ptr::null_mut;

use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};

/// A worker opens all its descriptors of the device at its start, so they have lower numbers.
const DESCRIPTORS_MAX: libc::c_int = 4096;

/// Starts the process. The calling thread must last as long as the worker, and be killable at any time.
#[expect(unsafe_code, reason = "no library starts a process that shares the descriptors")]
pub(super) fn start() -> io::Result<()> {
    let (worker, flags) = (getpid(), libc::c_long::from(libc::CLONE_FILES | libc::SIGCHLD));
    // SAFETY: without `CLONE_VM` and a new stack this is a `fork`. The child makes only system calls, and never returns.
    match unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) } {
        0 => close_after(worker),
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

#[expect(unsafe_code, reason = "a child of a process with threads may make only system calls")]
fn close_after(worker: Pid) -> ! {
    // SAFETY: the signal sets and the information are local and zeroed. The descriptors are closed only once their process
    // is ending.
    unsafe {
        let (mut signals, mut cause): (libc::sigset_t, libc::siginfo_t) = std::mem::zeroed();
        // The worker's handlers must not run here.
        libc::sigfillset(&raw mut signals);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const signals, null_mut());
        libc::chdir(c"/".as_ptr());
        set_parent_process_death_signal(Some(Signal::HUP)).ok();
        while getppid() == Some(worker) {
            let signal = libc::sigwaitinfo(&raw const signals, &raw mut cause);
            // The parent's id stays until its last thread has gone.
            if signal == libc::SIGHUP && cause.si_pid() == worker.as_raw_pid() {
                break;
            }
        }
        for descriptor in 0..DESCRIPTORS_MAX {
            libc::close(descriptor);
        }
        libc::_exit(0)
    }
}
