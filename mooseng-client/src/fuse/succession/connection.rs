//! Continues a FUSE connection that another process or session has initialised.
//!
//! A session of fuser begins with the kernel's `INIT`, which is sent only once. So the session reads a reconstructed one
//! from a socket, and the device then takes the place of that descriptor.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, OnceLock};

use fuser::{Config, Filesystem, InitFlags, KernelConfig, Request, Session};

use super::closer;
use crate::common::config::ClientOptions;
use crate::fuse::caches::notify;
use crate::fuse::features::Features;

const FUSE_INIT: u32 = 26;
const FUSE_DEV_IOC_CLONE: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(229, 0);

/// The terms of a connection.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Protocol {
    /// The kernel's minor version of the protocol.
    #[prost(uint32, tag = "1")]
    minor: u32,
    #[prost(uint64, tag = "2")]
    capabilities: u64,
    #[prost(bool, tag = "3")]
    pub(crate) can_resend: bool,
}

/// A file system that only negotiates.
pub(crate) struct Negotiator {
    options: ClientOptions,
    kernel_checks: bool,
    /// What the kernel has offered.
    pub(crate) offer: Arc<OnceLock<Protocol>>,
}

impl Negotiator {
    pub(crate) fn new(options: &ClientOptions, kernel_checks: bool) -> Self {
        Self { options: options.clone(), kernel_checks, offer: Arc::default() }
    }
}

impl Filesystem for Negotiator {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.offer.get_or_init(|| Protocol::offered(config));
        Features::negotiate(&self.options, self.kernel_checks, config);
        Ok(())
    }
}

impl Protocol {
    pub(crate) fn offered(config: &KernelConfig) -> Self {
        let can_resend = config.capabilities().contains(InitFlags::FUSE_HAS_RESEND);
        Self { minor: config.kernel_abi().1, capabilities: config.capabilities().bits(), can_resend }
    }

    /// Returns the part of these terms that this program accepts.
    pub(crate) fn accepted(self, options: &ClientOptions, kernel_checks: bool) -> io::Result<Self> {
        let (_, capabilities) = self.replay(Negotiator::new(options, kernel_checks), Config::default())?;
        Ok(Self { capabilities, ..self })
    }

    /// Has the kernel queue the requests again that an earlier process left unanswered, if it can.
    pub(crate) fn requeue(self, device: BorrowedFd<'_>) -> io::Result<()> {
        if self.can_resend { notify::resend(device) } else { Ok(()) }
    }

    /// Returns a session under these terms, which has yet to be [attached](Self::attach).
    pub(crate) fn resume<F: Filesystem>(self, filesystem: F, config: Config) -> io::Result<Session<F>> {
        Ok(self.replay(filesystem, config)?.0)
    }

    /// Makes a session that is not running yet read from `device`.
    ///
    /// Closing a clone of the device fails the requests that were read from it. That is wanted only if the kernel cannot
    /// resend them.
    #[expect(unsafe_code, reason = "fuser cannot change the descriptor of a session")]
    pub(crate) fn attach<F: Filesystem>(
        self,
        session: &mut Session<F>,
        device: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let source = if self.can_resend {
            device.try_clone_to_owned()?
        } else {
            closer::start()?;
            clone_device(device)?
        };
        // SAFETY: both descriptors are open, and the session, which nothing else uses, goes on owning its number.
        let result = unsafe { libc::dup3(source.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns a session and the capabilities of its reply.
    fn replay<F: Filesystem>(self, filesystem: F, config: Config) -> io::Result<(Session<F>, u64)> {
        let (kernel, socket) = UnixDatagram::pair()?;
        // No reply accepts this flag, but the log reports it.
        let resend = if self.can_resend { InitFlags::FUSE_HAS_RESEND } else { InitFlags::empty() };
        let flags = self.capabilities | (InitFlags::FUSE_INIT_EXT | resend).bits();
        // `struct fuse_in_header` has ten of these words, and `struct fuse_init_in` sixteen.
        let mut request = [0_u32; 26];
        // The header's length, opcode and request id.
        request[..3].copy_from_slice(&[4 * 26, FUSE_INIT, 2]);
        // The major and minor version, the largest read-ahead, and both halves of the flags.
        request[10..15].copy_from_slice(&[7, self.minor, u32::MAX, flags as u32, (flags >> 32) as u32]);
        kernel.send(request.map(u32::to_ne_bytes).as_flattened())?;
        let session = Session::from_fd(filesystem, socket.into(), config.acl, config)?;
        // `struct fuse_out_header` has four words, and `struct fuse_init_out` sixteen.
        let mut reply = [[0; 4]; 20];
        kernel.recv(reply.as_flattened_mut())?;
        // These words are the reply's `flags` and `flags2`.
        let [low, high] = [reply[7], reply[12]].map(u32::from_ne_bytes).map(u64::from);
        Ok((session, (high << 32 | low) & self.capabilities))
    }
}

#[expect(unsafe_code, reason = "no library offers this request")]
fn clone_device(device: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let clone = File::options().read(true).write(true).open("/dev/fuse")?;
    let original = device.as_raw_fd();
    // SAFETY: the request only reads a 32-bit descriptor number, which outlives the call.
    let result = unsafe { libc::ioctl(clone.as_raw_fd(), FUSE_DEV_IOC_CLONE as _, &raw const original) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(clone.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_cannot_gain_a_capability_and_notices_a_missing_one() {
        let offer = Protocol { minor: 40, capabilities: InitFlags::all().bits(), can_resend: true };
        let usual = ClientOptions::default();
        let exclusive = ClientOptions::parse("exclusive = true").unwrap();
        let plain = offer.accepted(&usual, true).unwrap();
        let cached = offer.accepted(&exclusive, true).unwrap();
        assert_eq!(plain.capabilities ^ cached.capabilities, InitFlags::FUSE_WRITEBACK_CACHE.bits());
        assert_ne!(plain.capabilities & InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP.bits(), 0);
        assert_ne!(plain.capabilities & InitFlags::FUSE_HAS_SYNCFS.bits(), 0);
        assert_eq!(plain.capabilities & InitFlags::FUSE_SETXATTR_EXT.bits(), 0);
        assert_eq!(plain.accepted(&exclusive, true).unwrap(), plain);
        assert_ne!(cached.accepted(&usual, true).unwrap(), cached);
    }
}
