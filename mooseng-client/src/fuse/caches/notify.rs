//! FUSE invalidation notifications (`include/uapi/linux/fuse.h`). Those of fuser do not report whether the kernel knew
//! the invalidated object.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};

use fuser::INodeNo;

use super::state::Notice;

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

/// Sends a notice about an inode. Returns `NotFound` if the kernel does not know it, except for a length.
pub(crate) fn send_notice(device: impl AsFd, inode: INodeNo, notice: &Notice) -> io::Result<()> {
    match notice {
        // A negative offset invalidates only the attributes.
        Notice::Attributes => send(device, &inval_inode_message(inode, -1, 0)),
        Notice::Pages(range) => {
            let offset = range.start as i64;
            // A length of 0 means up to the end.
            let length = i64::try_from(range.end).map_or(0, |end| end - offset);
            send(device, &inval_inode_message(inode, offset, length))
        }
        Notice::Length(length) => {
            extend(device, inode, *length);
            Ok(())
        }
    }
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
    // The number of bytes to store, and padding.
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
fn inval_inode_message(inode: INodeNo, offset: i64, length: i64) -> Vec<u8> {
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
        assert_eq!(inval_inode_message(inode, -1, 0), [&golden[..], &[0xff; 8], &[0; 8]].concat());
        assert_eq!(inval_inode_message(inode, 0, 0), [&golden[..], &[0; 16]].concat());
    }
}
