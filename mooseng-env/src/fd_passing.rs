//! Passes a file descriptor between processes on the same machine (`unix(7)`, `SCM_RIGHTS`).
//!
//! The receiver creates a [`Mailbox`] with an unguessable name and sends that name over a mutually authenticated
//! connection. The name resolves only on the same machine and in the same network namespace. Other processes there can
//! list it and send to it, so the file travels with a random *receipt*, which the sender repeats on the connection.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};

use crate::nonce;

/// Bytes of a mailbox's name, and of a receipt.
const NAME_SIZE: usize = 32;
/// What an earlier release sends instead of a receipt.
const NO_RECEIPT: &[u8] = &[1];
/// Messages of other senders that are skipped before the expected one.
const STRAYS_MAX: usize = 16;

/// A socket that receives file descriptors.
#[derive(Debug)]
pub struct Mailbox {
    socket: UnixDatagram,
    name: [u8; NAME_SIZE],
}

impl Mailbox {
    /// Creates a mailbox with a unique name.
    ///
    /// # Errors
    /// If the socket cannot be created.
    pub fn open() -> io::Result<Self> {
        let name = nonce();
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, name })
    }

    /// Returns the address of the mailbox.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Receives the file that was sent with `receipt`, which is empty for a sender of an earlier release.
    ///
    /// # Errors
    /// `WouldBlock` if there is none.
    pub fn take(&self, receipt: &[u8]) -> io::Result<File> {
        let expected = if receipt.is_empty() { NO_RECEIPT } else { receipt };
        for _ in 0..=STRAYS_MAX {
            if let Some(file) = self.receive(expected)? {
                return Ok(file);
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Receives one message, and returns its file if its content is `expected`.
    fn receive(&self, expected: &[u8]) -> io::Result<Option<File>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut content = [0; NAME_SIZE];
        let slices = &mut [IoSliceMut::new(&mut content)];
        let received = rustix::net::recvmsg(&self.socket, slices, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        let files = ancillary.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(files) => Some(files),
            _ => None,
        });
        let file = files.flatten().next().map(File::from);
        let is_expected = content.get(..received.bytes) == Some(expected);
        Ok(if is_expected { file } else { None })
    }
}

/// Sends an open file to the named mailbox, and returns the receipt. The receiver then shares the file, with the access
/// mode it was opened with.
///
/// # Errors
/// If there is no such mailbox on this machine, or it is full.
pub fn send(file: BorrowedFd<'_>, to: &[u8]) -> io::Result<[u8; NAME_SIZE]> {
    // The name comes from a peer, and must not be that of another program's socket.
    if to.len() != NAME_SIZE {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let socket = UnixDatagram::unbound()?;
    let receipt = nonce();
    socket.set_nonblocking(true)?;
    socket.connect_addr(&SocketAddr::from_abstract_name(to)?)?;
    let files = [file];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !ancillary.push(SendAncillaryMessage::ScmRights(&files)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    rustix::net::sendmsg(socket.as_fd(), &[IoSlice::new(&receipt)], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(receipt)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    #[test]
    fn passed_file_keeps_its_access_mode() {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(path.path(), b"content").unwrap();
        let mailbox = Mailbox::open().unwrap();
        assert_eq!(mailbox.take(&[]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        // Another process's file arrives first.
        send(tempfile::tempfile().unwrap().as_fd(), mailbox.name()).unwrap();
        let receipt = send(File::open(path.path()).unwrap().as_fd(), mailbox.name()).unwrap();
        let mut file = mailbox.take(&receipt).unwrap();
        let mut content = String::new();
        file.read_to_string(&mut content).unwrap();
        assert_eq!(content, "content");
        assert!(file.write_all(b"x").is_err(), "the file is read-only");

        let name = mailbox.name().to_vec();
        drop(mailbox);
        assert!(send(file.as_fd(), &name).is_err() && send(file.as_fd(), &[7; 200]).is_err());
    }
}
