//! Record protection and key updates (RFC 8446, sections 5.2, 5.3 and 4.6.3).

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{ConnectionTrafficSecrets, Error, InvalidMessage};

/// Content type, version and length.
pub(super) const HEADER: usize = 5;
const TAG: usize = 16;
/// What protection adds to the content: the header, the inner content type and the tag.
pub(super) const OVERHEAD: usize = HEADER + 1 + TAG;
/// The longest content of a record.
pub(super) const CONTENT_MAX: usize = 1 << 14;
/// The longest record that this side sends.
pub(super) const SEALED_MAX: usize = CONTENT_MAX + OVERHEAD;
/// The longest record that a peer may send.
const RECEIVED_MAX: usize = HEADER + CONTENT_MAX + 256;

/// The content type of alerts.
pub(super) const ALERT: u8 = 21;
/// The content type of handshake messages.
pub(super) const HANDSHAKE: u8 = 22;
/// The content type of application data, and the outer type of every protected record.
pub(super) const DATA: u8 = 23;

/// The handshake message type of a session ticket.
pub(super) const NEW_SESSION_TICKET: u8 = 4;
/// The handshake message type of a key update.
pub(super) const KEY_UPDATE: u8 = 24;

/// Returns the length of the record that `bytes` begin, or `None` if its header is incomplete.
pub(super) fn length(bytes: &[u8]) -> Result<Option<usize>, Error> {
    let Some(&[.., high, low]) = bytes.first_chunk::<HEADER>() else { return Ok(None) };
    let length = HEADER + usize::from(u16::from_be_bytes([high, low]));
    if length > RECEIVED_MAX { Err(Error::PeerSentOversizedRecord) } else { Ok(Some(length)) }
}

/// The traffic key of one direction.
pub(super) struct TrafficKey {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
}

impl TrafficKey {
    pub(super) fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let unsupported = || Error::General("unsupported cipher".into());
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(unsupported()),
        };
        let key = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unsupported())?);
        Ok(Self { key, iv: iv.as_ref().try_into().map_err(|_| unsupported())?, sequence })
    }

    /// The number of records that the key has protected.
    pub(super) fn records(&self) -> u64 {
        self.sequence
    }

    /// Protects `record` in place. Its content starts at [`HEADER`] and is [`OVERHEAD`] bytes shorter than it.
    pub(super) fn seal(&mut self, content_type: u8, record: &mut [u8]) -> Result<(), Error> {
        let (header, body) = record.split_at_mut(HEADER);
        let [high, low] = u16::try_from(body.len()).map_err(|_| Error::EncryptError)?.to_be_bytes();
        // 3, 3 is the version number of TLS 1.2, which the records of TLS 1.3 also state.
        header.copy_from_slice(&[DATA, 3, 3, high, low]);
        let (inner, tag) = body.split_at_mut(body.len() - TAG);
        inner[inner.len() - 1] = content_type;
        let nonce = self.next_nonce().ok_or(Error::EncryptError)?;
        let sealed = self.key.seal_in_place_separate_tag(nonce, Aad::from(header), inner);
        tag.copy_from_slice(sealed.map_err(|_| Error::EncryptError)?.as_ref());
        Ok(())
    }

    /// Authenticates and decrypts `record` in place. Returns the type and length of its content, which starts at
    /// [`HEADER`].
    pub(super) fn open(&mut self, record: &mut [u8]) -> Result<(u8, usize), Error> {
        let (header, body) = record.split_at_mut(HEADER);
        let nonce = self.next_nonce().ok_or(Error::DecryptError)?;
        let inner =
            self.key.open_in_place(nonce, Aad::from(header), body).map_err(|_| Error::DecryptError)?;
        if inner.len() > CONTENT_MAX + 1 {
            return Err(Error::PeerSentOversizedRecord);
        }
        // Zeros after the content type are padding.
        let length = inner.iter().rposition(|byte| *byte != 0).ok_or(InvalidMessage::InvalidContentType)?;
        Ok((inner[length], length))
    }

    /// Returns the IV, XORed with the record's sequence number, and advances that number. `None` if it is exhausted.
    fn next_nonce(&mut self) -> Option<Nonce> {
        let mut nonce = self.iv;
        for (byte, sequence) in nonce[NONCE_LEN - 8..].iter_mut().zip(self.sequence.to_be_bytes()) {
            *byte ^= sequence;
        }
        self.sequence = self.sequence.checked_add(1)?;
        Some(Nonce::assume_unique_for_key(nonce))
    }
}

/// The secrets that rustls keeps after the handshake.
pub(super) enum Secrets {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The state that both directions share. Only key updates and session tickets take its lock.
pub(super) struct KeySchedule {
    secrets: Mutex<Secrets>,
    /// The peer has asked this side to update its sending key.
    update_requested: AtomicBool,
}

impl KeySchedule {
    pub(super) fn new(secrets: Secrets) -> Self {
        Self { secrets: Mutex::new(secrets), update_requested: AtomicBool::new(false) }
    }

    pub(super) fn next_sending_key(&self) -> Result<TrafficKey, Error> {
        TrafficKey::new(match &mut *self.secrets.lock() {
            Secrets::Client(client) => client.update_tx_secret()?,
            Secrets::Server(server) => server.update_tx_secret()?,
        })
    }

    pub(super) fn next_receiving_key(&self) -> Result<TrafficKey, Error> {
        TrafficKey::new(match &mut *self.secrets.lock() {
            Secrets::Client(client) => client.update_rx_secret()?,
            Secrets::Server(server) => server.update_rx_secret()?,
        })
    }

    pub(super) fn store_ticket(&self, ticket: &[u8]) -> Result<(), Error> {
        match &mut *self.secrets.lock() {
            Secrets::Client(client) => client.handle_new_session_ticket(ticket),
            Secrets::Server(_) => Err(InvalidMessage::UnexpectedMessage("NewSessionTicket").into()),
        }
    }

    pub(super) fn request_update(&self) {
        self.update_requested.store(true, Ordering::Relaxed);
    }

    /// Returns whether the peer has asked for a key update, and clears the request.
    pub(super) fn take_update_request(&self) -> bool {
        // The load avoids an atomic write in the usual case that there is no request.
        self.update_requested.load(Ordering::Relaxed) && self.update_requested.swap(false, Ordering::Relaxed)
    }
}
