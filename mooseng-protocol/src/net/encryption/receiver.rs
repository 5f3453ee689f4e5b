//! The receiving direction of a TLS connection.
//!
//! Records are decrypted in place, one ahead of the reader. Bytes that do not begin a record are left untouched: they
//! may be the first frame of a peer that continues in plaintext. The first read that reaches them fails with
//! `Interrupted`, so that a reader that reads ahead can stop. The next one treats them as altered.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::net::RecvFlags;
use rustls::{AlertDescription, Error, InvalidMessage, PeerMisbehaved};

use super::buffer::{Buffer, LARGE, SMALL};
use super::record::{
    self, ALERT, CONTENT_MAX, DATA, HANDSHAKE, HEADER, KEY_UPDATE, KeySchedule, NEW_SESSION_TICKET,
    TrafficKey,
};
use super::{failure, is_transient, receive};

/// Consecutive records without data after which the peer counts as misbehaving. It bounds the work of one read.
const WITHOUT_DATA_MAX: u32 = 64;
/// The longest handshake message after the handshake.
const MESSAGE_MAX: usize = 64 << 10;

enum State {
    Open,
    /// The rest of the input is not encrypted.
    Plaintext,
    Closed,
    Failed(Error),
    /// The socket failed, and the kernel reports that only once.
    Broken(io::Error),
}

pub(super) struct Receiver {
    key: TrafficKey,
    pub(super) input: Buffer,
    /// The decrypted bytes at the start of the input.
    decrypted: usize,
    /// The rest of the record that holds those bytes. It is discarded once they are taken.
    trailer: usize,
    /// An incomplete handshake message.
    message: Vec<u8>,
    /// The number of consecutive records that carried no data.
    without_data: u32,
    state: State,
    /// The alert that the failure calls for, until it is taken.
    alert: Option<AlertDescription>,
    /// The last read emptied the kernel's receive queue.
    drained: bool,
    /// A read has stopped at bytes that do not begin a record.
    interrupted: bool,
}

impl Receiver {
    /// `received` are the bytes that followed the handshake.
    pub(super) fn new(key: TrafficKey, received: &[u8]) -> Self {
        Self {
            key,
            input: Buffer::with(received),
            decrypted: 0,
            trailer: 0,
            message: Vec::new(),
            without_data: 0,
            state: State::Open,
            alert: None,
            drained: false,
            interrupted: false,
        }
    }

    /// Whether the last read emptied the kernel's receive queue.
    pub(super) fn is_drained(&self) -> bool {
        self.drained
    }

    pub(super) fn take_alert(&mut self) -> Option<AlertDescription> {
        self.alert.take()
    }

    pub(super) fn continue_in_plaintext(&mut self) {
        if matches!(self.state, State::Open) {
            self.state = State::Plaintext;
        }
    }

    /// Reads like `recv(2)`. An end of file is an ordinary close, with or without `close_notify`: frames and HTTP/2
    /// carry their own lengths, so truncation cannot go unnoticed.
    pub(super) fn read(
        &mut self,
        socket: BorrowedFd<'_>,
        keys: &KeySchedule,
        into: &mut [u8],
    ) -> io::Result<usize> {
        self.drained = false;
        let mut count = 0;
        while count < into.len() {
            self.decrypt(keys);
            if self.decrypted > 0 {
                count += self.take(&mut into[count..]);
                continue;
            }
            // Like `recv(2)`, a read that has some data does not wait for more.
            if count > 0 {
                break;
            }
            let has_other_bytes = self.has_other_bytes();
            match &self.state {
                State::Open if has_other_bytes && !self.interrupted => {
                    self.interrupted = true;
                    return Err(io::ErrorKind::Interrupted.into());
                }
                State::Open if has_other_bytes => self.fail(InvalidMessage::InvalidContentType.into()),
                State::Open => self.fill(socket, into.len(), RecvFlags::empty())?,
                State::Plaintext if self.input.is_empty() => {
                    return receive(socket, into, RecvFlags::empty());
                }
                // Buffered plaintext is handed out as if it had been decrypted.
                State::Plaintext => self.decrypted = self.input.len(),
                State::Closed => break,
                State::Failed(error) => return Err(failure(error.clone())),
                State::Broken(error) => {
                    return Err(error
                        .raw_os_error()
                        .map_or(error.kind().into(), io::Error::from_raw_os_error));
                }
            }
        }
        Ok(count)
    }

    /// Decrypts ahead and releases unused memory. Returns whether a read would return without data from the kernel.
    pub(super) fn prepare(&mut self, keys: &KeySchedule) -> bool {
        self.decrypt(keys);
        let ready = self.decrypted > 0
            || match self.state {
                State::Open => self.has_other_bytes(),
                State::Plaintext => !self.input.is_empty(),
                State::Closed | State::Failed(_) | State::Broken(_) => true,
            };
        // The buffer is kept if it holds the start of a record and the kernel has more, because the rest then follows
        // at once.
        if !ready && (self.drained || self.input.is_empty()) {
            self.input.shrink();
        }
        ready
    }

    /// As [`Self::prepare`], after taking what the kernel has received.
    pub(super) fn poll(&mut self, socket: BorrowedFd<'_>, keys: &KeySchedule) -> bool {
        if self.prepare(keys) {
            return true;
        }
        // `fill` records a lasting error for the next read.
        drop(self.fill(socket, LARGE, RecvFlags::DONTWAIT));
        self.prepare(keys)
    }

    /// Whether the input begins with something other than an encrypted record, whose outer type is always `DATA`.
    fn has_other_bytes(&mut self) -> bool {
        self.input.filled().first().is_some_and(|first| *first != DATA)
    }

    fn take(&mut self, into: &mut [u8]) -> usize {
        let count = self.decrypted.min(into.len());
        into[..count].copy_from_slice(&self.input.filled()[..count]);
        self.input.consume(count);
        self.decrypted -= count;
        if self.decrypted == 0 {
            self.input.consume(std::mem::take(&mut self.trailer));
        }
        count
    }

    /// Receives once, for a reader that wants `wanted` bytes. Returns only transient errors.
    fn fill(&mut self, socket: BorrowedFd<'_>, wanted: usize, flags: RecvFlags) -> io::Result<()> {
        // A reader that waits for a frame header may wait for long, so it gets the small buffer.
        let size = match record::length(self.input.filled()) {
            _ if wanted > CONTENT_MAX => LARGE,
            Ok(Some(length)) => length.max(SMALL),
            Ok(None) | Err(_) => SMALL,
        };
        if size == SMALL {
            self.input.shrink();
        }
        self.input.reserve(size);
        let space = self.input.space();
        let room = space.len();
        match receive(socket, space, flags) {
            Ok(0) => self.state = State::Closed,
            Ok(count) => {
                self.input.commit(count);
                self.drained = count < room;
            }
            Err(error) if is_transient(&error) => {
                self.drained = error.kind() == io::ErrorKind::WouldBlock;
                return Err(error);
            }
            Err(error) => self.state = State::Broken(error),
        }
        Ok(())
    }

    /// Opens complete records until one has data.
    fn decrypt(&mut self, keys: &KeySchedule) {
        while self.decrypted == 0 && matches!(self.state, State::Open) && !self.has_other_bytes() {
            match self.open_next(keys) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => self.fail(error),
            }
        }
    }

    /// Decrypts and handles the next record. Returns `false` if it is incomplete.
    fn open_next(&mut self, keys: &KeySchedule) -> Result<bool, Error> {
        let input = self.input.filled();
        let Some(record) = record::length(input)?.and_then(|length| input.get_mut(..length)) else {
            return Ok(false);
        };
        let total = record.len();
        let (content_type, length) = self.key.open(record)?;
        if content_type != HANDSHAKE && !self.message.is_empty() {
            return Err(PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
        }
        if content_type == DATA && length > 0 {
            self.input.consume(HEADER);
            self.decrypted = length;
            self.trailer = total - HEADER - length;
            self.without_data = 0;
            return Ok(true);
        }
        self.without_data += 1;
        if self.without_data > WITHOUT_DATA_MAX {
            return Err(PeerMisbehaved::TooManyEmptyFragments.into());
        }
        match (content_type, &record[HEADER..HEADER + length]) {
            (DATA, _) => {}
            (HANDSHAKE, fragment @ [_, ..]) => {
                self.message.extend_from_slice(fragment);
                self.handle_messages(keys)?;
            }
            (ALERT, &[_level, description]) => match AlertDescription::from(description) {
                AlertDescription::CloseNotify => self.state = State::Closed,
                AlertDescription::UserCanceled => {}
                alert => self.state = State::Failed(Error::AlertReceived(alert)),
            },
            _ => return Err(InvalidMessage::InvalidContentType.into()),
        }
        self.input.consume(total);
        Ok(true)
    }

    fn handle_messages(&mut self, keys: &KeySchedule) -> Result<(), Error> {
        // A handshake message begins with its type and a length of three bytes.
        while let Some((&[kind, a, b, c], rest)) = self.message.split_first_chunk() {
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            if length > MESSAGE_MAX {
                return Err(InvalidMessage::HandshakePayloadTooLarge.into());
            }
            let Some((body, after)) = rest.split_at_checked(length) else { break };
            match (kind, body) {
                (NEW_SESSION_TICKET, _) => keys.store_ticket(body)?,
                (KEY_UPDATE, _) if !after.is_empty() => {
                    return Err(PeerMisbehaved::KeyEpochWithPendingFragment.into());
                }
                (KEY_UPDATE, &[requested @ (0 | 1)]) => {
                    self.key = keys.next_receiving_key()?;
                    if requested == 1 {
                        keys.request_update();
                    }
                }
                _ => return Err(InvalidMessage::UnexpectedMessage("after the handshake").into()),
            }
            self.message = after.to_vec();
        }
        Ok(())
    }

    fn fail(&mut self, error: Error) {
        self.alert = Some(match error {
            Error::DecryptError => AlertDescription::BadRecordMac,
            Error::PeerSentOversizedRecord => AlertDescription::RecordOverflow,
            _ => AlertDescription::UnexpectedMessage,
        });
        self.state = State::Failed(error);
    }
}
