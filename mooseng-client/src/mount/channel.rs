//! The channel between the supervisor and a worker. They may be of different releases, so the messages are protobuf, and
//! unknown ones are ignored.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};

use prost::Message as _;
use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};

/// The longest message, which holds a mount's settings.
const MESSAGE_MAX: usize = 64 << 10;
/// The space for a message's descriptors.
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(16));

#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Kind {
    Unknown = 0,
    /// To a new worker: mount the file system.
    Mount = 1,
    /// From that worker, with its log. The setup, the device and the ledger follow if the mount can have a successor.
    /// A mount that waits for its cluster first sends this message with only the log and the setup.
    Mounted = 2,
    /// From the worker: a user asks for an upgrade.
    Upgrade = 3,
    /// To a new worker, with the setup and its descriptors: check that you could serve.
    Prepare = 4,
    /// Its answer, with its executable.
    Prepared = 5,
    /// To the worker: save everything and end.
    HandOver = 6,
    HandedOver = 7,
    /// To a new worker, with the setup and its descriptors: serve. The text is empty after an upgrade.
    TakeOver = 8,
    Serving = 9,
    /// Either way: there is no upgrade, for the reason in the text.
    Refused = 10,
    /// From the worker: the mount ends with this process.
    Stopping = 11,
}

#[derive(Clone, prost::Message)]
#[prost(skip_debug)]
pub(super) struct Message {
    #[prost(enumeration = "Kind", tag = "1")]
    pub(super) kind: i32,
    #[prost(string, tag = "2")]
    pub(super) text: String,
    /// A [`Setup`](super::setup::Setup), which the supervisor keeps for all workers.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) setup: Vec<u8>,
    /// The number of earlier workers.
    #[prost(uint32, tag = "4")]
    pub(super) generation: u32,
    /// The process id of the last one.
    #[prost(uint32, tag = "5")]
    pub(super) predecessor: u32,
}

impl Message {
    pub(super) fn new(kind: Kind, text: &str) -> Self {
        Self { kind: kind.into(), text: text.into(), ..Self::default() }
    }
}

/// One end of the channel.
#[derive(Debug)]
pub(super) struct Channel(OwnedFd);

impl Channel {
    /// Returns this process's end, and one that its next child inherits.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (own, other) =
            net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        fcntl_setfd(&other, FdFlags::empty())?;
        Ok((Self(own), other))
    }

    /// Takes the end that this process has inherited. Called once, before any file is opened.
    #[expect(unsafe_code, reason = "an inherited descriptor is only a number")]
    pub(super) fn inherit(number: RawFd) -> io::Result<Self> {
        // SAFETY: the call touches no memory, and fails unless the descriptor is open.
        if unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) } < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: it is open, and no object of this process owns it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(number) }))
    }

    /// Sends a message. A failure means that the peer has ended, which both sides notice otherwise.
    pub(super) fn send(&self, message: &Message, files: &[BorrowedFd<'_>]) {
        let bytes = message.encode_to_vec();
        let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(files));
        if let Err(error) =
            retry_on_intr(|| net::sendmsg(self, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL))
        {
            tracing::debug!(%error, "failed to reach the mount's other process");
        }
    }

    pub(super) fn send_text(&self, kind: Kind, text: &str) {
        self.send(&Message::new(kind, text), &[]);
    }

    /// Waits for a message. Returns `None` once the peer has ended.
    pub(super) fn receive(&self) -> Option<(Message, Vec<OwnedFd>)> {
        let mut bytes = vec![0; MESSAGE_MAX];
        let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let length = loop {
            match net::recvmsg(
                self,
                &mut [IoSliceMut::new(&mut bytes)],
                &mut ancillary,
                RecvFlags::CMSG_CLOEXEC,
            ) {
                // A peer that ends with unread messages causes one reset, ahead of its own last messages, so the read
                // is repeated.
                Err(rustix::io::Errno::INTR | rustix::io::Errno::CONNRESET) => {}
                received => break received.ok().filter(|message| message.bytes > 0)?.bytes,
            }
        };
        let files = match ancillary.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(files)) => files.collect(),
            _ => Vec::new(),
        };
        Some((Message::decode(&bytes[..length]).unwrap_or_default(), files))
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
