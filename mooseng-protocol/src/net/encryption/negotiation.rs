//! The TLS handshake, on rustls's unbuffered connections. It never blocks.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::net::{RecvFlags, SendFlags};
use rustls::client::UnbufferedClientConnection;
use rustls::crypto::tls13::OkmBlock;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{
    ClientConfig, CommonState, Error, HandshakeKind, InvalidMessage, KeyLog, ServerConfig, Tls13CipherSuite,
};

use super::receiver::Receiver;
use super::record::{self, ALERT, HANDSHAKE, KeySchedule, Secrets, TrafficKey};
use super::sender::Sender;
use super::{ALPN_FRAMES, ALPN_GRPC, Channel, TlsSession, failure, is_transient, receive, send};

/// The bytes that a peer may send during the handshake.
const RECEIVED_MAX: usize = 64 << 10;
/// Bytes received at once.
const RECEIVED_AT_ONCE: usize = 4 << 10;

/// A handshake in progress.
pub(in crate::net) struct Negotiation {
    side: Side,
    exporter: Arc<ExporterSecret>,
    input: Vec<u8>,
    /// The bytes of the input that rustls has seen. It gets one record at a time, and none after the handshake.
    offered: usize,
    /// All bytes received so far, including those that rustls has consumed and that have left `input`.
    received: usize,
    output: Vec<u8>,
}

enum Side {
    /// An acceptor before the caller's first byte.
    Undecided(Arc<ServerConfig>),
    Server(Box<UnbufferedServerConnection>),
    Client(Box<UnbufferedClientConnection>),
}

pub(super) enum Progress {
    Waiting(Box<Negotiation>),
    /// `None` if the caller does not use TLS.
    Done(Option<Box<Channel>>),
}

impl Negotiation {
    pub(in crate::net) fn caller(config: &ClientConfig, peer: SocketAddr, alpn: &[u8]) -> io::Result<Self> {
        let exporter = Arc::<ExporterSecret>::default();
        let mut config = config.clone();
        config.alpn_protocols = vec![alpn.to_vec()];
        config.enable_secret_extraction = true;
        config.enable_early_data = false;
        config.key_log = exporter.clone();
        let client =
            UnbufferedClientConnection::new(Arc::new(config), server_name(peer)?).map_err(failure)?;
        let mut negotiation = Self::new(Side::Client(Box::new(client)), exporter);
        negotiation.process().map_err(failure)?;
        Ok(negotiation)
    }

    pub(in crate::net) fn acceptor(config: Arc<ServerConfig>) -> Self {
        Self::new(Side::Undecided(config), Arc::default())
    }

    fn new(side: Side, exporter: Arc<ExporterSecret>) -> Self {
        Self { side, exporter, input: Vec::new(), offered: 0, received: 0, output: Vec::new() }
    }

    pub(super) fn wants_write(&self) -> bool {
        !self.output.is_empty()
    }

    /// Sends and receives until the handshake ends or the socket would block.
    pub(super) fn advance(mut self: Box<Self>, socket: BorrowedFd<'_>) -> io::Result<Progress> {
        loop {
            let step = match &self.side {
                Side::Undecided(config) => match begins_with_tls(socket) {
                    Ok(true) => self.serve(ServerConfig::clone(config)),
                    Ok(false) => return Ok(Progress::Done(None)),
                    Err(error) => Err(error),
                },
                _ if self.wants_write() => self.send(socket),
                _ if self.common().is_some_and(CommonState::is_handshaking) => self.receive(socket),
                _ => return Ok(Progress::Done(Some(Box::new(self.finish().map_err(failure)?)))),
            };
            match step {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(Progress::Waiting(self));
                }
                Err(error) if !is_transient(&error) => return Err(error),
                _ => {}
            }
        }
    }

    fn common(&self) -> Option<&CommonState> {
        match &self.side {
            Side::Undecided(_) => None,
            Side::Server(server) => Some(server),
            Side::Client(client) => Some(client),
        }
    }

    fn serve(&mut self, mut config: ServerConfig) -> io::Result<()> {
        config.alpn_protocols = vec![ALPN_FRAMES.to_vec(), ALPN_GRPC.to_vec()];
        config.enable_secret_extraction = true;
        config.max_early_data_size = 0;
        config.key_log = self.exporter.clone();
        self.side =
            Side::Server(Box::new(UnbufferedServerConnection::new(Arc::new(config)).map_err(failure)?));
        Ok(())
    }

    fn send(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let sent = send(socket, &self.output, SendFlags::DONTWAIT)?;
        self.output.drain(..sent);
        Ok(())
    }

    /// Passes the next record to rustls, or receives more of it.
    fn receive(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let next = &self.input[self.offered..];
        // While nothing has been consumed, `input` begins with the peer's first byte, which shows whether it speaks
        // TLS.
        if self.received == self.input.len()
            && !matches!(self.input.first(), None | Some(&(HANDSHAKE | ALERT)))
        {
            return Err(failure(InvalidMessage::InvalidContentType.into()));
        }
        if let Some(length) = record::length(next).map_err(failure)?.filter(|length| *length <= next.len()) {
            self.offered += length;
            return self.process().map_err(|error| self.refuse(socket, error));
        }
        if self.received >= RECEIVED_MAX {
            return Err(failure(InvalidMessage::HandshakePayloadTooLarge.into()));
        }
        let mut bytes = [0; RECEIVED_AT_ONCE];
        let count = receive(socket, &mut bytes, RecvFlags::DONTWAIT)?;
        if count == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed during the TLS handshake"));
        }
        self.input.extend_from_slice(&bytes[..count]);
        self.received += count;
        Ok(())
    }

    /// Lets rustls process the offered input, and collects its output.
    fn process(&mut self) -> Result<(), Error> {
        while self.step()? {}
        Ok(())
    }

    /// Returns `false` if rustls needs more input.
    fn step(&mut self) -> Result<bool, Error> {
        let input = &mut self.input[..self.offered];
        let (discard, more) = match &mut self.side {
            Side::Undecided(_) => return Ok(false),
            Side::Server(server) => handle(server.process_tls_records(input), &mut self.output),
            Side::Client(client) => handle(client.process_tls_records(input), &mut self.output),
        };
        self.input.drain(..discard);
        self.offered -= discard;
        more
    }

    /// Sends the alert that gives the peer the reason for `error`.
    fn refuse(&mut self, socket: BorrowedFd<'_>, error: Error) -> io::Error {
        // rustls has queued the alert, and each step moves some of that queue into `output`.
        while self.common().is_some_and(CommonState::wants_write) && self.step().is_ok() {}
        // The peer may have disconnected, which is harmless.
        drop(self.send(socket));
        failure(error)
    }

    fn finish(self) -> Result<Channel, Error> {
        let common = self.common().ok_or(Error::HandshakeNotComplete)?;
        let suite = common.negotiated_cipher_suite().and_then(|suite| suite.tls13());
        let secret = self.exporter.0.lock().take();
        let (Some(suite), Some(secret)) = (suite, secret) else { return Err(Error::HandshakeNotComplete) };
        let session = TlsSession {
            peer_certificates: common.peer_certificates().unwrap_or_default().to_vec(),
            alpn: common.alpn_protocol().unwrap_or_default().to_vec(),
            channel_binding: channel_binding(suite, &secret)?,
            resumed: common.handshake_kind() == Some(HandshakeKind::Resumed),
        };
        // Offered input that rustls has not consumed is an incomplete handshake message, which may not span the change
        // of keys.
        if self.offered > 0 {
            return Err(rustls::PeerMisbehaved::KeyEpochWithPendingFragment.into());
        }
        let (keys, secrets) = match self.side {
            Side::Undecided(_) => return Err(Error::HandshakeNotComplete),
            Side::Server(server) => {
                server.dangerous_into_kernel_connection().map(|(keys, rest)| (keys, Secrets::Server(rest)))?
            }
            Side::Client(client) => {
                client.dangerous_into_kernel_connection().map(|(keys, rest)| (keys, Secrets::Client(rest)))?
            }
        };
        let sender = Sender::new(TrafficKey::new(keys.tx)?);
        let receiver = Receiver::new(TrafficKey::new(keys.rx)?, &self.input);
        Ok(Channel::new(session, KeySchedule::new(secrets), sender, receiver))
    }
}

/// Acts on one state of rustls. Returns the input to discard, and whether there is more to do.
fn handle<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    output: &mut Vec<u8>,
) -> (usize, Result<bool, Error>) {
    let more = status.state.and_then(|state| match state {
        ConnectionState::EncodeTlsData(mut data) => {
            let start = output.len();
            // Encoding into an empty buffer fails with the size that is needed.
            if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                output.resize(start + size.required_size, 0);
                data.encode(&mut output[start..]).map_err(|_| Error::EncryptError)?;
            }
            Ok(true)
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(true)
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(false),
        _ => Err(Error::HandshakeNotComplete),
    });
    (status.discard, more)
}

/// Looks at the caller's first byte. Neither a frame nor HTTP/2 begins like a handshake record.
fn begins_with_tls(socket: BorrowedFd<'_>) -> io::Result<bool> {
    let mut first = [0];
    receive(socket, &mut first, RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    Ok(first == [HANDSHAKE])
}

/// rustls keeps session tickets by server name, so each address and port gets a name of its own.
fn server_name(peer: SocketAddr) -> io::Result<ServerName<'static>> {
    let host = match peer.ip() {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    };
    ServerName::try_from(format!("n{host:x}-{}.mooseng.invalid", peer.port())).map_err(io::Error::other)
}

/// Captures the exporter secret of one connection. Unbuffered connections reveal it only to a key log.
#[derive(Default)]
struct ExporterSecret(Mutex<Option<OkmBlock>>);

impl std::fmt::Debug for ExporterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ExporterSecret")
    }
}

impl KeyLog for ExporterSecret {
    fn will_log(&self, label: &str) -> bool {
        label == "EXPORTER_SECRET"
    }

    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        if self.will_log(label) {
            *self.0.lock() = Some(OkmBlock::new(secret));
        }
    }
}

/// Computes the exporter (RFC 8446, section 7.5) with the label of RFC 9266 and an empty context.
fn channel_binding(suite: &Tls13CipherSuite, secret: &OkmBlock) -> Result<[u8; 32], Error> {
    let empty = suite.common.hash_provider.hash(&[]);
    let context = empty.as_ref();
    // Encodes `HkdfLabel` (RFC 8446, section 7.1).
    let info = |length: usize, label: &[u8]| {
        [&[0, length as u8, label.len() as u8], label, &[context.len() as u8], context].concat()
    };
    let derived = suite
        .hkdf_provider
        .expander_for_okm(secret)
        .expand_block(&[&info(context.len(), b"tls13 EXPORTER-Channel-Binding")]);
    let mut binding = [0; 32];
    let expander = suite.hkdf_provider.expander_for_okm(&derived);
    expander.expand_slice(&[&info(32, b"tls13 exporter")], &mut binding).map_err(|_| Error::EncryptError)?;
    Ok(binding)
}
