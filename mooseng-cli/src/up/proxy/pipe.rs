//! One direction of a proxied connection: the bytes in flight, each with its time of arrival.
//!
//! A *piece* holds the bytes of one read. The *window* is the limit on the buffered bytes, at which reading pauses.

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice, Read as _};
use std::net::Shutdown;
use std::time::Duration;

use mooseng_protocol::transport::Socket;

/// What a piece costs beside its bytes, so that the window also bounds tiny pieces.
const PIECE_OVERHEAD: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Pipe {
    /// Arrival times and bytes. An empty piece is the end of the stream.
    pieces: VecDeque<(Duration, Vec<u8>)>,
    /// Bytes of the first piece that are delivered.
    delivered: usize,
    /// The bytes of all pieces, plus the overhead of each.
    buffered: usize,
    /// Whether the sender has closed its end.
    ended: bool,
    /// Whether the end is delivered, or the receiver is gone.
    finished: bool,
}

impl Pipe {
    pub(super) fn buffered(&self) -> usize {
        self.buffered
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended
    }

    pub(super) fn is_finished(&self) -> bool {
        self.finished
    }

    pub(super) fn has_space(&self, window: usize) -> bool {
        !self.ended && self.buffered < window
    }

    /// When the next piece arrives.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.pieces.front().map(|(due, _)| *due)
    }

    /// Reads what `sender` has, up to the window. The bytes arrive at `due`.
    pub(super) fn fill(&mut self, mut sender: &Socket, due: Duration, window: usize, scratch: &mut [u8]) {
        while self.has_space(window) {
            let count = match sender.read(scratch) {
                Ok(count) => count,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return;
                }
                // A reset ends the stream.
                Err(_) => 0,
            };
            self.ended = count == 0;
            self.buffered += count + PIECE_OVERHEAD;
            self.pieces.push_back((due, scratch[..count].to_vec()));
            if count < scratch.len() {
                return;
            }
        }
    }

    /// Passes on the pieces that have arrived by `now`, as far as `receiver` takes them.
    pub(super) fn drain(&mut self, receiver: &Socket, now: Duration) {
        while let Some((_, bytes)) = self.pieces.front().filter(|(due, _)| *due <= now) {
            if bytes.is_empty() {
                // This fails only if the receiver is gone.
                drop(receiver.shutdown(Shutdown::Write));
                return self.finish();
            }
            let Ok(count) = receiver.send_at_once(&[IoSlice::new(&bytes[self.delivered..])]) else {
                return self.finish();
            };
            self.delivered += count;
            if self.delivered < bytes.len() {
                return;
            }
            self.buffered -= bytes.len() + PIECE_OVERHEAD;
            self.delivered = 0;
            self.pieces.pop_front();
        }
    }

    fn finish(&mut self) {
        *self = Self { ended: true, finished: true, ..Self::default() };
    }
}
