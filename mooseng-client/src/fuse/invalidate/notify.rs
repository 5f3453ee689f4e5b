//! FUSE invalidation notifications (`include/uapi/linux/fuse.h`). Those of fuser do not report whether the kernel knew
//! the invalidated object.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};

use fuser::INodeNo;

/// The first protocol version that can expire a dentry (Linux 6.2). In earlier ones, invalidation unmounts anything
/// mounted on or below it.
pub(crate) const EXPIRES_SINCE: (u32, u32) = (7, 38);

const FUSE_NOTIFY_INVAL_INODE: i32 = 2;
const FUSE_NOTIFY_INVAL_ENTRY: i32 = 3;
const FUSE_NOTIFY_STORE: i32 = 4;
const FUSE_NOTIFY_RESEND: i32 = 7;
const FUSE_EXPIRE_ONLY: u32 = 1;
/// `struct fuse_out_header`.
const HEADER_BYTES: usize = 16;

/// What to invalidate of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InvalidationScope {
    /// Only the attributes; never blocks.
    Attributes,
    /// The attributes and the content. Waits for readers.
    Everything,
    /// The attributes, and the content between two offsets. Waits for readers.
    Pages { from: u64, to: u64 },
}

/// Invalidates an inode. Returns `NotFound` if the kernel does not know it.
pub(crate) fn invalidate(device: impl AsFd, inode: INodeNo, scope: InvalidationScope) -> io::Result<()> {
    send(device, &inval_inode_message(inode, scope))
}

/// Expires a dentry. Returns `NotFound` if the kernel does not know it. Waits for programs that are changing the
/// directory.
pub(crate) fn expire_name(device: impl AsFd, directory: INodeNo, name: &[u8]) -> io::Result<()> {
    send(device, &expire_message(directory, name))
}

/// Raises the kernel's length of a file. Waits for readers of the last page.
///
/// No notification sets a length, but a store raises it before it copies its data. This one stores the last byte from a
/// null pointer, so that the copy fails and cannot overwrite what a program is writing.
#[expect(unsafe_code, reason = "a slice cannot describe unreadable memory")]
pub(crate) fn extend(device: impl AsFd, inode: INodeNo, length: u64) {
    let Some(last) = length.checked_sub(1) else { return };
    // `struct fuse_notify_store_out` and one byte.
    let mut message = begin(FUSE_NOTIFY_STORE, 24 + 1);
    message.extend([inode.0, last].map(u64::to_ne_bytes).as_flattened());
    message.extend([1, 0].map(u32::to_ne_bytes).as_flattened());
    let parts = [
        libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
    ];
    // SAFETY: the call only reads, `parts` and `message` outlive it, and the kernel checks every address.
    unsafe { libc::writev(device.as_fd().as_raw_fd(), parts.as_ptr(), 2) };
}

/// Queues the requests again that were read but not answered (Linux 6.9).
pub(crate) fn resend(device: impl AsFd) -> io::Result<()> {
    send(device, &begin(FUSE_NOTIFY_RESEND, 0))
}

fn send(device: impl AsFd, message: &[u8]) -> io::Result<()> {
    rustix::io::write(device, message)?;
    Ok(())
}

/// Builds the header, which refers to no request. The body follows.
fn begin(code: i32, body_bytes: usize) -> Vec<u8> {
    let length = HEADER_BYTES + body_bytes;
    let mut message = Vec::with_capacity(length);
    message.extend((length as u32).to_ne_bytes());
    message.extend(code.to_ne_bytes());
    message.extend(0_u64.to_ne_bytes());
    message
}

/// `struct fuse_notify_inval_inode_out`.
fn inval_inode_message(inode: INodeNo, scope: InvalidationScope) -> Vec<u8> {
    // A length of 0 means up to the end.
    let (offset, length): (i64, i64) = match scope {
        InvalidationScope::Attributes => (-1, 0),
        InvalidationScope::Everything => (0, 0),
        InvalidationScope::Pages { from, to } => {
            (from as i64, i64::try_from(to).map_or(0, |to| to - from as i64))
        }
    };
    let mut message = begin(FUSE_NOTIFY_INVAL_INODE, 24);
    message.extend(inode.0.to_ne_bytes());
    message.extend(offset.to_ne_bytes());
    message.extend(length.to_ne_bytes());
    message
}

/// `struct fuse_notify_inval_entry_out` and the name.
fn expire_message(directory: INodeNo, name: &[u8]) -> Vec<u8> {
    let mut message = begin(FUSE_NOTIFY_INVAL_ENTRY, 16 + name.len() + 1);
    message.extend(directory.0.to_ne_bytes());
    message.extend((name.len() as u32).to_ne_bytes());
    message.extend(FUSE_EXPIRE_ONLY.to_ne_bytes());
    message.extend(name);
    message.push(0);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn notifications_match_kernel_layout() {
        let inode = INodeNo(7);
        let golden = b"\x24\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x03\0\0\0\x01\0\0\0abc\0";
        assert_eq!(expire_message(inode, b"abc"), golden);
        let golden = b"\x28\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0";
        let of = |scope| inval_inode_message(inode, scope);
        assert_eq!(of(InvalidationScope::Attributes), [&golden[..], &[0xff; 8], &[0; 8]].concat());
        assert_eq!(of(InvalidationScope::Everything), [&golden[..], &[0; 16]].concat());
    }
}
