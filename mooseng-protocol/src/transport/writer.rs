//! The sending half of a connection.

use std::io::{IoSlice, Write as _};
use std::sync::Arc;

use prost::Message;

use super::Socket;
use crate::frame::{self, FLAG_PUSH, Header};
use crate::pb;
use crate::status::TransportError;

/// The sending half.
#[derive(Debug)]
pub struct FrameWriter {
    socket: Arc<Socket>,
    peer: Arc<str>,
    /// The *head* of the frame that is being sent: its encoded header and body, without the payload.
    scratch: Vec<u8>,
}

impl FrameWriter {
    pub(super) fn new(socket: Arc<Socket>, peer: Arc<str>) -> Self {
        Self { socket, peer, scratch: Vec::new() }
    }

    /// Sends one frame, its payload gathered from `payload` without a copy.
    pub fn send(
        &mut self,
        header: Header,
        body: &impl Message,
        payload: &[IoSlice<'_>],
    ) -> Result<(), TransportError> {
        let length = payload.iter().map(|slice| slice.len()).sum();
        self.send_head(header, body, length)?;
        if payload.is_empty() { self.flush_head() } else { self.flush_with(payload, &mut || false) }
    }

    /// Reports to the sender of `request` that it is progressing, which restarts the sender's timeout.
    #[doc(hidden)]
    pub fn send_progress_report(&mut self, request: Header) -> Result<(), TransportError> {
        self.send(Header { flags: FLAG_PUSH, deadline_ms: 0, ..request }, &pb::Empty {}, &[])
    }

    /// Sends as much of a frame as possible without blocking. Returns `None` if all of it was sent. Otherwise it
    /// returns the number of payload bytes sent, and [`Self::finish`] must be called next.
    pub fn begin(
        &mut self,
        header: Header,
        body: &impl Message,
        payload: &[u8],
    ) -> Result<Option<usize>, TransportError> {
        self.send_head(header, body, payload.len())?;
        let slices = [IoSlice::new(&self.scratch), IoSlice::new(payload)];
        let sent = self.socket.send_at_once(&slices).map_err(|source| self.io(source))?;
        let head = self.scratch.len();
        self.scratch.drain(..sent.min(head));
        Ok((sent < head + payload.len()).then_some(sent.saturating_sub(head)))
    }

    /// Completes the frame started by [`Self::begin`]; `rest` is the remaining payload.
    pub fn finish(&mut self, rest: &[u8]) -> Result<(), TransportError> {
        self.flush_with(&[IoSlice::new(rest)], &mut || false)
    }

    /// Sends header and body; the caller sends exactly `payload_length` bytes on the socket itself (`sendfile(2)`).
    pub fn send_before_payload(
        &mut self,
        header: Header,
        body: &impl Message,
        payload_length: usize,
    ) -> Result<(), TransportError> {
        self.send_head(header, body, payload_length)?;
        self.flush_head()
    }

    /// Returns the socket, to send a payload directly or to shut it down while another thread uses it.
    #[must_use]
    pub fn socket(&self) -> &Arc<Socket> {
        &self.socket
    }

    /// The other side's address.
    #[must_use]
    pub fn peer(&self) -> &str {
        &self.peer
    }

    /// Encodes the head of a frame with `payload` bytes into `scratch`. Nothing is written until `flush_head` or
    /// `flush_with`.
    pub(super) fn send_head(
        &mut self,
        header: Header,
        body: &impl Message,
        payload: usize,
    ) -> Result<(), TransportError> {
        self.scratch.clear();
        frame::encode_into(&mut self.scratch, header, payload, |out| body.encode_raw(out))
            .map_err(|source| TransportError::TooLong { peer: self.peer.to_string(), source })
    }

    fn flush_head(&mut self) -> Result<(), TransportError> {
        let mut socket = &*self.socket;
        socket.write_all(&self.scratch).map_err(|source| self.io(source))
    }

    /// Writes the frame. After each write timeout without progress, `keep_trying` decides whether to continue.
    pub(super) fn flush_with(
        &mut self,
        payload: &[IoSlice<'_>],
        keep_trying: &mut dyn FnMut() -> bool,
    ) -> Result<(), TransportError> {
        let mut slices = Vec::with_capacity(payload.len() + 1);
        slices.push(IoSlice::new(&self.scratch));
        slices.extend_from_slice(payload);
        let mut rest = &mut slices[..];
        let mut socket = &*self.socket;
        while !rest.is_empty() {
            match socket.write_vectored(rest) {
                Ok(0) => return Err(TransportError::Closed { peer: self.peer.to_string() }),
                Ok(sent) => {
                    IoSlice::advance_slices(&mut rest, sent);
                    if !rest.is_empty() {
                        // A short write has waited for the timeout too, so the caller may sample its progress. The
                        // write has made progress, so the result is ignored.
                        keep_trying();
                    }
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock && keep_trying() => {}
                Err(source) => return Err(self.io(source)),
            }
        }
        Ok(())
    }

    fn io(&self, source: std::io::Error) -> TransportError {
        TransportError::Io { action: "send to", peer: self.peer.to_string(), source }
    }
}
