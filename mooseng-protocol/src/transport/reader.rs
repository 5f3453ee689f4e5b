//! The receiving half of a connection.

use std::io::Read as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;

use super::{Progress, Socket};
use crate::frame::{self, BODY_MAX, Frame, FrameError};
use crate::status::TransportError;

/// Bytes read from the socket at once while looking for a header.
const READ_AHEAD: usize = 16 << 10;
/// A long timeout is divided into slices of at least this length, after each of which progress is sampled.
const SLICE_MIN: Duration = Duration::from_millis(500);
const SLICES_MAX: u32 = 8;

/// The receiving half.
#[derive(Debug)]
pub struct FrameReader {
    socket: Arc<Socket>,
    peer: Arc<str>,
    input: BytesMut,
    payload_left: usize,
    timeout: Option<Duration>,
    body_max: usize,
}

impl FrameReader {
    pub(super) fn new(socket: Arc<Socket>, peer: Arc<str>) -> Self {
        Self { socket, peer, input: BytesMut::new(), payload_left: 0, timeout: None, body_max: BODY_MAX }
    }

    /// From now on a frame with a longer body ends the connection.
    pub(super) fn limit_body(&mut self, max: usize) {
        self.body_max = max;
    }

    /// Sets the timeout of each read; `None` waits indefinitely.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) -> Result<(), TransportError> {
        if self.timeout != timeout {
            self.socket.set_read_timeout(timeout).map_err(|source| self.io(source))?;
            self.timeout = timeout;
        }
        Ok(())
    }

    /// Receives the next frame, discarding any unread payload of the previous one.
    pub fn receive(&mut self) -> Result<Frame, TransportError> {
        self.skip_payload()?;
        loop {
            if let Some(frame) = self.decode()? {
                return Ok(frame);
            }
            self.fill(READ_AHEAD)?;
        }
    }

    /// Receives the next frame, and times out once no data has moved in either direction for `timeout`. On a slow link,
    /// a request may stay in the send buffer for longer than that. `timeout` then applies to each read.
    #[doc(hidden)]
    pub fn receive_unless_idle(&mut self, timeout: Duration) -> Result<Frame, TransportError> {
        let slices = (timeout.div_duration_f32(SLICE_MIN) as u32).clamp(1, SLICES_MAX);
        let slice = timeout / slices;
        self.set_timeout(Some(slice))?;
        let mut progress = Progress::default();
        let mut waited = Duration::ZERO;
        let received = loop {
            match self.receive() {
                Err(TransportError::TimedOut { .. }) => waited += slice,
                received => break received,
            }
            progress.observe(self.socket.traffic(), waited);
            // The idle time counts from a sample, and the slice before that sample counts too, so one slice less makes
            // up the timeout.
            if progress.idle(waited) >= slice * (slices - 1) {
                let deadline_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                break Err(TransportError::TimedOut { peer: self.peer.to_string(), deadline_ms });
            }
        };
        self.set_timeout(Some(timeout))?;
        received
    }

    fn decode(&mut self) -> Result<Option<Frame>, TransportError> {
        let decoded =
            frame::decode_up_to(&mut self.input, self.body_max).map_err(|source| self.bad_frame(source))?;
        if let Some(frame) = &decoded {
            self.payload_left = frame.payload_length;
        }
        Ok(decoded)
    }

    /// Receives the next frame within `total`, however many reads it takes. It can be called again after a timeout.
    pub fn receive_within(&mut self, total: Duration) -> Result<Frame, TransportError> {
        let started = Instant::now();
        loop {
            let left = total.saturating_sub(started.elapsed());
            if left.is_zero() {
                let deadline_ms = u64::try_from(total.as_millis()).unwrap_or(u64::MAX);
                return Err(TransportError::TimedOut { peer: self.peer.to_string(), deadline_ms });
            }
            self.set_timeout(Some(left))?;
            self.discard_buffered_payload();
            if let Some(frame) = self.decode()? {
                return Ok(frame);
            }
            self.fill(READ_AHEAD)?;
        }
    }

    /// Bytes of the last frame's payload that have not been read.
    #[must_use]
    pub fn payload_left(&self) -> usize {
        self.payload_left
    }

    /// Fills `into` with the next bytes of the last frame's payload.
    ///
    /// # Panics
    /// If the payload has fewer bytes left.
    pub fn read_payload(&mut self, into: &mut [u8]) -> Result<(), TransportError> {
        assert!(into.len() <= self.payload_left, "read past the end of a payload");
        self.payload_left -= into.len();
        let buffered = self.input.len().min(into.len());
        let (first, rest) = into.split_at_mut(buffered);
        first.copy_from_slice(&self.input.split_to(buffered));
        if rest.is_empty() {
            return Ok(());
        }
        let mut socket = &*self.socket;
        socket.read_exact(rest).map_err(|source| self.io(source))
    }

    /// Whether read-ahead bytes are buffered. The kernel does not report the socket as readable for these.
    #[must_use]
    pub fn has_buffered(&self) -> bool {
        !self.input.is_empty() || self.socket.has_buffered()
    }

    /// The bytes that were read from the socket and not consumed. They include those of an invalid frame.
    #[must_use]
    pub fn buffered(&self) -> &[u8] {
        &self.input
    }

    /// Reads available payload bytes into `into`, waiting if there are none. Returns 0 only if `into` is empty or the
    /// payload has ended. It can be called again after a timeout without losing data.
    pub fn read_some_payload(&mut self, into: &mut [u8]) -> Result<usize, TransportError> {
        let wanted = into.len().min(self.payload_left);
        let into = &mut into[..wanted];
        if into.is_empty() {
            return Ok(0);
        }
        let read = if self.input.is_empty() {
            let mut socket = &*self.socket;
            loop {
                match socket.read(into) {
                    Ok(0) => return Err(TransportError::Closed { peer: self.peer.to_string() }),
                    Ok(read) => break read,
                    Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                    Err(source) => return Err(self.io(source)),
                }
            }
        } else {
            let buffered = self.input.len().min(wanted);
            into[..buffered].copy_from_slice(&self.input.split_to(buffered));
            buffered
        };
        self.payload_left -= read;
        Ok(read)
    }

    /// The other side's address.
    #[must_use]
    pub fn peer(&self) -> &str {
        &self.peer
    }

    fn skip_payload(&mut self) -> Result<(), TransportError> {
        while self.payload_left > 0 {
            if self.input.is_empty() {
                self.fill(self.payload_left.min(READ_AHEAD))?;
            }
            self.discard_buffered_payload();
        }
        Ok(())
    }

    fn discard_buffered_payload(&mut self) {
        let skipped = self.input.len().min(self.payload_left);
        drop(self.input.split_to(skipped));
        self.payload_left -= skipped;
    }

    /// Appends up to `want` bytes to `input`, with one read from the socket.
    fn fill(&mut self, want: usize) -> Result<(), TransportError> {
        let have = self.input.len();
        self.input.resize(have + want, 0);
        let mut socket = &*self.socket;
        let read = loop {
            match socket.read(&mut self.input[have..]) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                other => break other,
            }
        };
        self.input.truncate(have + *read.as_ref().unwrap_or(&0));
        match read {
            Ok(0) => Err(TransportError::Closed { peer: self.peer.to_string() }),
            Ok(_) => Ok(()),
            Err(source) => Err(self.io(source)),
        }
    }

    fn io(&self, source: std::io::Error) -> TransportError {
        use std::io::ErrorKind::{TimedOut, UnexpectedEof, WouldBlock};
        let peer = self.peer.to_string();
        match source.kind() {
            WouldBlock | TimedOut => {
                let deadline_ms =
                    self.timeout.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
                TransportError::TimedOut { peer, deadline_ms }
            }
            UnexpectedEof => TransportError::Closed { peer },
            _ => TransportError::Io { action: "receive from", peer, source },
        }
    }

    fn bad_frame(&self, source: FrameError) -> TransportError {
        TransportError::Frame { peer: self.peer.to_string(), source }
    }
}
