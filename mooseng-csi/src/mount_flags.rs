//! Changes the flags of one mount. The change reaches no other mount namespace.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

/// Applies a change to the mount whose root is open as `mount`, and not to the mounts below it.
#[expect(unsafe_code, reason = "no library offers mount_setattr(2)")]
pub(crate) fn change(mount: &OwnedFd, change: libc::mount_attr) -> io::Result<()> {
    let size = size_of_val(&change);
    // SAFETY: the path is a C string, and the kernel only reads `size` bytes of `change`.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const change,
            size,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
