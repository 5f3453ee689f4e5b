//! The sending direction of a TLS connection.
//!
//! A write reports bytes as written only when the kernel has taken their whole record. Nothing that was reported is
//! left in a buffer, so there is nothing to flush. After a short write the rest of the batch is already encrypted, and
//! the next write must therefore continue with the same bytes.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;

use rustix::net::SendFlags;
use rustls::{AlertDescription, Error};

use super::buffer::{BATCH_RECORDS, Buffer, SMALL};
use super::record::{
    ALERT, CONTENT_MAX, DATA, HANDSHAKE, HEADER, KEY_UPDATE, KeySchedule, OVERHEAD, TrafficKey,
};
use super::{failure, send};

/// Records after which the key is updated: a third of the limit for AES-GCM (RFC 8446, section 5.5).
const RECORDS_PER_KEY: u64 = 1 << 23;
/// A key update that does not ask the peer for one.
const KEY_UPDATE_MESSAGE: [u8; 5] = [KEY_UPDATE, 0, 0, 1, 0];
/// The data of one batch. The addition keeps a frame header from pushing the end of a payload into another batch.
const BATCH_MAX: usize = BATCH_RECORDS * CONTENT_MAX + SMALL / 2;
/// Bytes that are compared to check that a write continues the previous one. They cover a frame header.
const COMPARED: usize = 32;

pub(super) struct Sender {
    key: TrafficKey,
    pub(super) records_per_key: u64,
    /// The records that the kernel has not taken.
    pub(super) output: Buffer,
    /// The data that is encrypted and not reported as written.
    unreported: usize,
    /// The first bytes of that data.
    expected: [u8; COMPARED],
    closed: bool,
}

impl Sender {
    pub(super) fn new(key: TrafficKey) -> Self {
        let records_per_key = RECORDS_PER_KEY;
        let output = Buffer::default();
        Self { key, records_per_key, output, unreported: 0, expected: [0; COMPARED], closed: false }
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty()
    }

    /// Writes like `sendmsg(2)` with `flags`.
    pub(super) fn write(
        &mut self,
        socket: BorrowedFd<'_>,
        keys: &KeySchedule,
        slices: &[IoSlice<'_>],
        flags: SendFlags,
    ) -> io::Result<usize> {
        let total: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if total == 0 {
            return Ok(0);
        }
        // The unreported data is encrypted already, so this write must offer at least that much, with the same
        // beginning.
        if self.unreported > 0 && (total < self.unreported || self.next_bytes(slices, 0) != self.expected) {
            let message = "a write does not continue the incomplete write before it";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let mut source = Source::new(slices, self.unreported);
        let mut written = 0;
        while written < total {
            if self.unreported == 0 {
                let sealed = self.seal_batch(keys, &mut source, (total - written).min(BATCH_MAX));
                self.closed = sealed.is_err();
                sealed.map_err(failure)?;
            }
            let sent = send(socket, self.output.filled(), flags);
            if let Ok(count) = &sent {
                written += self.advance(*count);
            }
            // If the kernel has not taken the whole batch, the write ends here. The exception is a send that succeeded
            // without completing any record: there is nothing to report yet, so the loop sends again.
            if !self.output.is_empty() && (written > 0 || sent.is_err()) {
                self.expected = self.next_bytes(slices, written);
                // As with a bare socket, the next call reports an error that follows progress.
                return if written > 0 { Ok(written) } else { sent };
            }
        }
        self.output.shrink();
        Ok(written)
    }

    /// Sends `alert` unless a write is incomplete, and refuses further writes.
    pub(super) fn close(&mut self, socket: BorrowedFd<'_>, alert: AlertDescription) {
        let was_closed = self.closed;
        self.closed = true;
        if was_closed || !self.is_flushed() {
            return;
        }
        // The alert levels of TLS are 1 for a warning and 2 for a fatal error.
        let level = if alert == AlertDescription::CloseNotify { 1 } else { 2 };
        self.output.reserve(SMALL);
        if self.seal_message(ALERT, &[level, alert.into()]).is_ok() {
            // The alert is a courtesy: the peer also sees the connection end.
            drop(send(socket, self.output.filled(), SendFlags::DONTWAIT));
        }
    }

    /// Encrypts the next `length` bytes into the empty output. All records but the last are full.
    fn seal_batch(
        &mut self,
        keys: &KeySchedule,
        source: &mut Source<'_>,
        length: usize,
    ) -> Result<(), Error> {
        self.output
            .reserve(length + (length.div_ceil(CONTENT_MAX) + 1) * OVERHEAD + KEY_UPDATE_MESSAGE.len());
        if keys.take_update_request() || self.key.records() >= self.records_per_key {
            self.seal_message(HANDSHAKE, &KEY_UPDATE_MESSAGE)?;
            self.key = keys.next_sending_key()?;
        }
        while self.unreported < length {
            let content = (length - self.unreported).min(CONTENT_MAX);
            source.copy_to(&mut self.output.space()[HEADER..HEADER + content]);
            self.seal(DATA, content)?;
            self.unreported += content;
        }
        Ok(())
    }

    fn seal_message(&mut self, content_type: u8, message: &[u8]) -> Result<(), Error> {
        self.output.space()[HEADER..HEADER + message.len()].copy_from_slice(message);
        self.seal(content_type, message.len())
    }

    fn seal(&mut self, content_type: u8, content: usize) -> Result<(), Error> {
        self.key.seal(content_type, &mut self.output.space()[..content + OVERHEAD])?;
        self.output.commit(content + OVERHEAD);
        Ok(())
    }

    /// Notes that the kernel took `sent` bytes. Returns the data in the records that they complete.
    fn advance(&mut self, sent: usize) -> usize {
        self.output.consume(sent);
        let mut completed = 0;
        while self.unreported > 0 {
            let first = self.unreported.min(CONTENT_MAX);
            let later = self.unreported - first;
            // The first record is fully sent once the output holds no more than the records of the `later` data.
            if self.output.len() > later + later.div_ceil(CONTENT_MAX) * OVERHEAD {
                break;
            }
            self.unreported = later;
            completed += first;
        }
        completed
    }

    /// Returns the first bytes of the unreported data, which start at `offset` in `slices`.
    fn next_bytes(&self, slices: &[IoSlice<'_>], offset: usize) -> [u8; COMPARED] {
        let mut bytes = [0; COMPARED];
        Source::new(slices, offset).copy_to(&mut bytes[..self.unreported.min(COMPARED)]);
        bytes
    }
}

/// A position in the slices of a write.
struct Source<'a> {
    slices: &'a [IoSlice<'a>],
    offset: usize,
}

impl<'a> Source<'a> {
    fn new(slices: &'a [IoSlice<'a>], offset: usize) -> Self {
        Self { slices, offset }
    }

    /// Fills `into`. The slices must have that many bytes left.
    fn copy_to(&mut self, mut into: &mut [u8]) {
        while !into.is_empty() {
            let first = &self.slices[0];
            if self.offset >= first.len() {
                self.offset -= first.len();
                self.slices = &self.slices[1..];
                continue;
            }
            let count = into.len().min(first.len() - self.offset);
            into[..count].copy_from_slice(&first[self.offset..self.offset + count]);
            self.offset += count;
            into = &mut into[count..];
        }
    }
}
