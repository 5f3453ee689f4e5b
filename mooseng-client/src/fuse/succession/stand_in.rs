//! Fails the kernel's requests while a successor has no session and must not let programs wait: its access is refused, or
//! the mount is soft. Requests whose failure would lose data or leak a lock stay unanswered, for the kernel to resend.
//!
//! When no successor follows, all requests fail.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::mpsc::{TryRecvError, sync_channel};

use fuser::{INodeNo, WriteFlags};
use mooseng_types::InodeId;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio};

use super::{RESENT, locked_files};
use crate::ClientError;
use crate::common::ledger::{Ledger, Record, Risks};
use crate::fuse::Root;
use crate::fuse::features::REQUEST_MAX;
use crate::fuse::requests::control::{STATUS, SYNC, SYNCED, Status, UPGRADE, VALUE_MAX};

pub(super) const FUSE_FORGET: u32 = 2;
const FUSE_WRITE: u32 = 16;
const FUSE_RELEASE: u32 = 18;
pub(super) const FUSE_GETXATTR: u32 = 22;
const FUSE_FLUSH: u32 = 25;
pub(super) const FUSE_INTERRUPT: u32 = 36;
pub(super) const FUSE_BATCH_FORGET: u32 = 42;
const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Serves a mount that has no namespace yet.
pub(crate) struct InterimServer<'a> {
    device: BorrowedFd<'a>,
    root: Root,
    ledger: &'a Ledger,
    /// The files that have locks. Their `FLUSH` stays unanswered, because its failure would leak a lock.
    locked: BTreeSet<InodeId>,
}

pub(super) fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

pub(super) fn encode_reply(id: u64, errno: i32, value: &[u8]) -> Vec<u8> {
    let length = 16 + value.len() as u32;
    [&length.to_ne_bytes()[..], &(-errno).to_ne_bytes(), &id.to_ne_bytes(), value].concat()
}

pub(super) fn request_buffer() -> Vec<u8> {
    vec![0; 2 * REQUEST_MAX as usize]
}

/// Waits briefly for a request on a device that does not block, and sends the reply that it gets. Fails once the file
/// system is unmounted.
pub(super) fn answer_next(
    device: BorrowedFd<'_>,
    buffer: &mut [u8],
    reply: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    poll(&mut [PollFd::new(&device, PollFlags::IN)], Some(&TICK)).ok();
    let reply = match rustix::io::read(device, &mut *buffer) {
        Ok(length) => reply(&buffer[..length]),
        Err(Errno::AGAIN | Errno::INTR | Errno::NOENT) => None,
        Err(errno) => return Err(errno.into()),
    };
    if let Some(reply) = reply {
        rustix::io::write(device, &reply).ok();
    }
    Ok(())
}

fn answer_while(
    device: BorrowedFd<'_>,
    mut goes_on: impl FnMut() -> bool,
    reply: impl Fn(&[u8]) -> Option<Vec<u8>>,
) {
    let mut buffer = request_buffer();
    while goes_on() {
        if answer_next(device, &mut buffer, &reply).is_err() {
            // The supervisor notices an unmount.
            return;
        }
    }
}

/// Fails every request of a mount that has ended. The kernel ignores a reply to a request that takes none.
pub(crate) fn fail_requests_while(device: BorrowedFd<'_>, goes_on: impl FnMut() -> bool) -> io::Result<()> {
    ioctl_fionbio(device, true)?;
    answer_while(device, goes_on, |request| {
        field(request, 8).map(|id| encode_reply(u64::from_ne_bytes(id), libc::ENOTCONN, &[]))
    });
    Ok(())
}

impl<'a> InterimServer<'a> {
    pub(crate) fn new(device: BorrowedFd<'a>, root: Root, ledger: &'a Ledger) -> io::Result<Self> {
        // The predecessor may have died in `refuse_during`, and left the device non-blocking.
        ioctl_fionbio(device, false)?;
        Ok(Self { device, root, ledger, locked: locked_files(ledger) })
    }

    /// Fails requests with `error` while `work` runs.
    pub(crate) fn refuse_during<T>(&self, error: &ClientError, work: impl FnOnce() -> T) -> io::Result<T> {
        // The request that `poll` announces is withdrawn if its caller is killed, so the read must not block.
        ioctl_fionbio(self.device, true)?;
        let done = std::thread::scope(|scope| {
            let (_working, ended) = sync_channel::<()>(0);
            let thread = std::thread::Builder::new().name("stand-in".into());
            thread.spawn_scoped(scope, move || {
                let is_working = || ended.try_recv() == Err(TryRecvError::Empty);
                answer_while(self.device, is_working, |request| self.reply(request, error));
            })?;
            Ok(work())
        });
        ioctl_fionbio(self.device, false)?;
        done
    }

    /// Returns the reply to a request, unless it must stay unanswered or takes none. The offsets are those of `struct
    /// fuse_in_header`, `fuse_write_in` and `fuse_getxattr_in`.
    fn reply(&self, request: &[u8], error: &ClientError) -> Option<Vec<u8>> {
        let word = |at| field(request, at).map(u32::from_ne_bytes);
        let [id, node] = [field(request, 8)?, field(request, 16)?].map(u64::from_ne_bytes);
        let value = match word(4)? {
            FUSE_FORGET | FUSE_BATCH_FORGET | FUSE_INTERRUPT | FUSE_RELEASE => return None,
            FUSE_FLUSH if self.locked.contains(&self.root.inode(INodeNo(node))) => return None,
            FUSE_WRITE if word(60)? & WriteFlags::FUSE_WRITE_CACHE.bits() != 0 => return None,
            FUSE_GETXATTR => self.control(request.get(48..request.len() - 1)?, error),
            _ => None,
        };
        if id & RESENT != 0 {
            // The kernel never got the handle of an open that it repeats.
            self.ledger.drop_inherited(
                |record| matches!(record, Record::Handle(handle) if handle.request | RESENT == id),
            );
        }
        // Offset 40 has the size of the caller's buffer. A control attribute needs one of full size.
        let (errno, value) = match &value {
            Some(text) if word(40)? as usize >= VALUE_MAX => {
                (0, &text.as_bytes()[..text.len().min(VALUE_MAX)])
            }
            _ => (error.errno(), &[][..]),
        };
        Some(encode_reply(id, errno, value))
    }

    /// Returns the value of a control attribute, so that a mount that has lost nothing can be unmounted.
    fn control(&self, name: &[u8], error: &ClientError) -> Option<String> {
        let records = || self.ledger.inherited(None).into_iter();
        let is_loss = |record| matches!(record, Record::AtRisk(_, risks) if risks.has_any(Risks::SYNC));
        Some(match str::from_utf8(name).ok()? {
            STATUS => {
                let open_files =
                    records().filter(|record| matches!(record, Record::Handle(_))).count() as u64;
                Status { received: 0, in_progress: 0, open_files, writes_pages_back: false }.encode()
            }
            SYNC if !records().any(is_loss) => SYNCED.into(),
            SYNC | UPGRADE => {
                format!("the mount cannot recover from a crash yet, but SIGTERM stops it: {error}")
            }
            _ => return None,
        })
    }
}
