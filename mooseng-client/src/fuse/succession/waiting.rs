//! Holds the kernel's requests while a mount has yet to reach its cluster (docs/design/surviving-mount.md).
//!
//! No file is open, and the kernel knows only the root. Every request can therefore be failed or repeated.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::io::ioctl_fionbio;

use super::Protocol;
use super::stand_in::{
    FUSE_BATCH_FORGET, FUSE_FORGET, FUSE_GETXATTR, FUSE_INTERRUPT, answer_next, encode_reply, field,
    request_buffer,
};
use crate::common::config::ClientOptions;
use crate::fuse::requests::control::{STATUS, SYNC, SYNCED, Status, UPGRADE};
use crate::fuse::serving::caller;

const FUSE_GETATTR: u32 = 3;
const FUSE_DESTROY: u32 = 38;
const FUSE_SYNCFS: u32 = 50;
/// How often the callers of interrupted requests are checked for a fatal signal.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A request without a reply.
#[derive(Debug)]
struct Held {
    thread: u32,
    since: Duration,
    is_interrupted: bool,
}

/// The requests of programs that wait for the mount. Each blocks a thread, so the kernel's limit on threads bounds them.
#[derive(Debug)]
struct Requests {
    held: BTreeMap<u64, Held>,
    /// How long a soft mount lets a request wait.
    limit: Duration,
    /// The error of all requests, while waiting cannot help.
    refusal: Option<i32>,
}

/// Serves a mount that has never had a namespace.
pub(crate) struct StartupServer<'a> {
    device: BorrowedFd<'a>,
    buffer: Vec<u8>,
    requests: Requests,
    /// Whether a thread's signals end its wait.
    gives_up: fn(u32) -> bool,
    next_check: Duration,
}

impl<'a> StartupServer<'a> {
    pub(crate) fn new(device: BorrowedFd<'a>, options: &ClientOptions) -> io::Result<Self> {
        // The request that `poll` announces is withdrawn if its caller is killed, so the read must not block.
        ioctl_fionbio(device, true)?;
        Ok(Self {
            device,
            buffer: request_buffer(),
            requests: Requests::new(Duration::from_millis(options.config.retry_ms)),
            gives_up: if options.intr { caller::is_signalled } else { caller::is_killed },
            next_check: Duration::ZERO,
        })
    }

    /// Fails all requests with this error from now on, or holds them again.
    pub(crate) fn set_refusal(&mut self, errno: Option<i32>) {
        self.requests.refusal = errno;
    }

    /// Waits briefly for a request. Fails once the file system is unmounted.
    pub(crate) fn step(&mut self, now: Duration) -> io::Result<()> {
        answer_next(self.device, &mut self.buffer, |request| {
            self.requests.receive(request, now, caller::name)
        })?;
        if now >= self.next_check {
            self.next_check = now + CHECK_INTERVAL;
            for (id, errno) in self.requests.take_failed(now, self.gives_up) {
                self.fail(id, errno);
            }
        }
        Ok(())
    }

    /// Has the kernel repeat the requests, for the next reader of the device.
    pub(crate) fn release(self, protocol: Protocol) -> io::Result<()> {
        if !protocol.can_resend {
            // After this error the kernel resolves the path again.
            for id in self.requests.held.keys() {
                self.fail(*id, libc::ESTALE);
            }
        }
        protocol.requeue(self.device)?;
        Ok(ioctl_fionbio(self.device, false)?)
    }

    fn fail(&self, id: u64, errno: i32) {
        // The write fails if the connection has ended, which the next read reports.
        rustix::io::write(self.device, &encode_reply(id, errno, &[])).ok();
    }
}

impl Requests {
    fn new(limit: Duration) -> Self {
        Self { held: BTreeMap::new(), limit, refusal: None }
    }

    /// Returns the reply to a request, unless it waits or takes none. The offsets are those of `struct fuse_in_header`,
    /// `fuse_interrupt_in` and `fuse_getxattr_in`.
    fn receive(&mut self, request: &[u8], now: Duration, name_of: impl Fn(u32) -> String) -> Option<Vec<u8>> {
        let word = |at| field(request, at).map(u32::from_ne_bytes);
        let id = u64::from_ne_bytes(field(request, 8)?);
        let opcode = word(4)?;
        match opcode {
            FUSE_FORGET | FUSE_BATCH_FORGET => return None,
            FUSE_DESTROY | FUSE_SYNCFS => return Some(encode_reply(id, 0, &[])),
            FUSE_INTERRUPT => {
                self.held.get_mut(&u64::from_ne_bytes(field(request, 40)?))?.is_interrupted = true;
                return None;
            }
            FUSE_GETXATTR => {
                if let Some(value) = control(request.get(48..request.len() - 1)?) {
                    let fits = word(40)? as usize >= value.len();
                    let reply = if fits {
                        encode_reply(id, 0, value.as_bytes())
                    } else {
                        encode_reply(id, libc::ERANGE, &[])
                    };
                    return Some(reply);
                }
            }
            _ => {}
        }
        let is_root_user = word(24)? == 0;
        let thread = caller::thread_with_id(word(32)?);
        let program = name_of(thread);
        // Only root gets invented attributes, because they decide none of its permissions.
        if opcode == FUSE_GETATTR && is_root_user && manages_mounts(&program) {
            return Some(encode_reply(id, 0, &empty_directory()));
        }
        if let Some(errno) = self.refusal {
            return Some(encode_reply(id, errno, &[]));
        }
        if program == "umount" || thread == 1 && program == "systemd" {
            // The machine could not shut down while one of them waits.
            return Some(encode_reply(id, libc::EIO, &[]));
        }
        self.held.insert(id, Held { thread, since: now, is_interrupted: false });
        None
    }

    /// Removes the requests that wait no longer, and returns their ids and errors.
    fn take_failed(&mut self, now: Duration, gives_up: impl Fn(u32) -> bool) -> Vec<(u64, i32)> {
        let mut failed = Vec::new();
        for (id, held) in &self.held {
            if let Some(errno) = self.refusal {
                failed.push((*id, errno));
            } else if held.is_interrupted && gives_up(held.thread) {
                failed.push((*id, libc::EINTR));
            } else if now.saturating_sub(held.since) >= self.limit {
                failed.push((*id, libc::EIO));
            }
        }
        for (id, _) in &failed {
            self.held.remove(id);
        }
        failed
    }
}

/// Whether a program examines mount points in order to mount or unmount, as systemd's generators do at each reload.
fn manages_mounts(program: &str) -> bool {
    ["mount", "umount", "mountpoint"].contains(&program) || program.starts_with("systemd")
}

/// Returns the value of a control attribute. Nothing was written, so everything is durable.
fn control(name: &[u8]) -> Option<String> {
    match str::from_utf8(name).ok()? {
        STATUS => {
            Some(Status { received: 0, in_progress: 0, open_files: 0, writes_pages_back: false }.encode())
        }
        SYNC => Some(SYNCED.into()),
        UPGRADE => Some("the mount has not reached its cluster yet; its log says why".into()),
        _ => None,
    }
}

/// Returns a `struct fuse_attr_out` for a directory of root, which the kernel does not cache.
fn empty_directory() -> [u8; 104] {
    let mut reply = [0; 104];
    // The three fields are the inode number, the mode and the link count.
    reply[16..24].copy_from_slice(&fuser::INodeNo::ROOT.0.to_ne_bytes());
    reply[76..80].copy_from_slice(&(libc::S_IFDIR | 0o700).to_ne_bytes());
    reply[80..84].copy_from_slice(&2_u32.to_ne_bytes());
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    const FUSE_LOOKUP: u32 = 1;
    const SECOND: Duration = Duration::from_secs(1);

    fn request(opcode: u32, id: u64, uid: u32, argument: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; 40];
        bytes[4..8].copy_from_slice(&opcode.to_ne_bytes());
        bytes[8..16].copy_from_slice(&id.to_ne_bytes());
        bytes[24..28].copy_from_slice(&uid.to_ne_bytes());
        bytes.extend(argument);
        bytes
    }

    fn send(requests: &mut Requests, program: &str, request: &[u8]) -> Option<Vec<u8>> {
        requests.receive(request, Duration::ZERO, |_| program.to_owned())
    }

    #[test]
    fn request_waits_until_its_caller_is_killed() {
        let mut requests = Requests::new(Duration::MAX);
        for id in [2, 4] {
            assert_eq!(send(&mut requests, "cp", &request(FUSE_GETATTR, id, 0, &[])), None);
        }
        assert_eq!(send(&mut requests, "cp", &request(FUSE_INTERRUPT, 5, 0, &4_u64.to_ne_bytes())), None);
        assert_eq!(requests.take_failed(3600 * SECOND, |_| false), []);
        assert_eq!(requests.take_failed(3600 * SECOND, |_| true), [(4, libc::EINTR)]);
        requests.refusal = Some(libc::EACCES);
        assert_eq!(requests.take_failed(3600 * SECOND, |_| false), [(2, libc::EACCES)]);
        assert!(requests.held.is_empty());
    }

    #[test]
    fn soft_mount_fails_a_request_after_its_limit() {
        let mut requests = Requests::new(5 * SECOND);
        send(&mut requests, "cp", &request(FUSE_LOOKUP, 2, 0, b"a\0"));
        assert_eq!(requests.take_failed(4 * SECOND, |_| false), []);
        assert_eq!(requests.take_failed(5 * SECOND, |_| false), [(2, libc::EIO)]);
    }

    #[test]
    fn only_roots_mount_tools_see_a_directory_and_umount_never_waits() {
        let mut requests = Requests::new(Duration::MAX);
        let directory = Some(encode_reply(2, 0, &empty_directory()));
        assert_eq!(send(&mut requests, "systemd-fstab-g", &request(FUSE_GETATTR, 2, 0, &[])), directory);
        assert_eq!(send(&mut requests, "mount", &request(FUSE_GETATTR, 2, 1000, &[])), None);
        assert_eq!(send(&mut requests, "mount", &request(FUSE_LOOKUP, 4, 0, b"a\0")), None);
        let failure = Some(encode_reply(6, libc::EIO, &[]));
        assert_eq!(send(&mut requests, "umount", &request(FUSE_GETATTR, 6, 1000, &[])), failure);
    }
}
