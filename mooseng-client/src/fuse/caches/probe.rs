//! Tries whether [`notify::extend`] works on this kernel. No interface promises that.
//!
//! The probe is a FUSE file system without a mount point, whose root is an empty file. It needs no request but `INIT`.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::LazyLock;

use fuser::{Config, Filesystem, INodeNo, Session, SessionACL};
use rustix::fs::{AtFlags, StatxFlags, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen,
};
use rustix::process::{getegid, geteuid};

use super::notify;

const LENGTH: u64 = 5000;

struct Empty;

impl Filesystem for Empty {}

/// Whether a failing store raises a file's length. Only root can run the probe. If it cannot run, the answer is `true`,
/// as on all known kernels.
pub(crate) fn raises_length() -> bool {
    static ANSWER: LazyLock<bool> = LazyLock::new(|| {
        let length =
            length_after_store().inspect_err(|error| tracing::debug!(%error, "failed to probe the kernel"));
        length.map_or(true, |length| length == LENGTH)
    });
    *ANSWER
}

fn length_after_store() -> io::Result<u64> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    for (key, value) in [
        ("fd", device.as_raw_fd().to_string()),
        ("rootmode", format!("{:o}", libc::S_IFREG)),
        ("user_id", geteuid().as_raw().to_string()),
        ("group_id", getegid().as_raw().to_string()),
    ] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let session = Session::from_fd(Empty, device.into(), SessionACL::Owner, Config::default())?;
    notify::extend(&session, INodeNo::ROOT, LENGTH);
    Ok(statx(&root, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::SIZE)?.stx_size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_store_raises_the_length_needs_root() {
        assert_eq!(length_after_store().unwrap(), LENGTH);
    }
}
