//! Fuzzes the TLS records that a socket receives after its handshake, from a peer that has the keys. The socket returns
//! all data before the first other record, and none that is not authentic or that follows an unprotected byte.
#![no_main]

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use mooseng_protocol::tls::{self, NodeTls};
use mooseng_protocol::transport::Socket;
use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::{
    ClientConnection, Connection, ConnectionTrafficSecrets as Secrets, ServerConfig, ServerConnection,
};

const DATA: u8 = 23;
/// The longest content, with its type and padding.
const INNER_MAX: usize = (1 << 14) + 1;

static SERVER: LazyLock<Arc<ServerConfig>> = LazyLock::new(|| NodeTls::in_memory().server_config());

struct Peer {
    stream: UnixStream,
    key: LessSafeKey,
    iv: [u8; 12],
    sequence: u64,
}

impl Peer {
    fn seal(&mut self, mut inner: Vec<u8>) -> Vec<u8> {
        let [high, low] = (inner.len() as u16 + 16).to_be_bytes();
        let (header, sequence) = ([DATA, 3, 3, high, low], u128::from(self.sequence).to_be_bytes());
        let nonce = Nonce::assume_unique_for_key(std::array::from_fn(|at| self.iv[at] ^ sequence[at + 4]));
        self.sequence += 1;
        self.key.seal_in_place_append_tag(nonce, Aad::from(header), &mut inner).expect("a short record");
        [&header[..], &inner].concat()
    }
}

fn connect(is_caller: bool) -> Result<(Socket, Peer), Box<dyn std::error::Error>> {
    let (own, mut stream) = UnixStream::pair()?;
    own.set_nonblocking(true)?;
    stream.set_nonblocking(true)?;
    let (socket, mut client, mut server) =
        (Socket::accepted(own), tls::unverified_client_config(), SERVER.clone());
    let mut peer: Connection = if is_caller {
        socket.start_tls(&client, "127.0.0.1:1".parse()?, tls::ALPN_FRAMES)?;
        Arc::make_mut(&mut server).enable_secret_extraction = true;
        ServerConnection::new(server)?.into()
    } else {
        socket.accept_tls(&server)?;
        Arc::make_mut(&mut client).enable_secret_extraction = true;
        ClientConnection::new(client, "peer.invalid".try_into()?)?.into()
    };
    while !socket.handshake()? || peer.is_handshaking() || peer.wants_write() {
        if peer.read_tls(&mut stream).is_ok() {
            peer.process_new_packets()?;
        }
        peer.write_tls(&mut stream)?;
    }
    let (sequence, secrets) = peer.dangerous_extract_secrets()?.tx;
    let (algorithm, key, iv) = match secrets {
        Secrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
        Secrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
        _ => return Err("neither side prefers this cipher".into()),
    };
    let key = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).expect("a key of this cipher"));
    Ok((socket, Peer { stream, key, iv: iv.as_ref().try_into()?, sequence }))
}

/// Reads what has arrived. Returns whether more may follow.
fn drain(mut socket: &Socket, buffer: &mut [u8], received: &mut Vec<u8>) -> bool {
    loop {
        match socket.read(buffer) {
            Ok(0) => return false,
            Ok(count) => received.extend(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return error.kind() == ErrorKind::WouldBlock,
        }
    }
}

// After the side and the sizes of writes and reads, each record has a count, a length and bytes. The bytes are repeated
// and protected; with a count of zero, they are sent as they are.
fuzz_target!(|data: &[u8]| {
    let Some((&[side, write, read], mut rest)) = data.split_first_chunk() else { return };
    let (socket, mut peer) = connect(side & 1 == 1).expect("the handshake succeeds");
    let (mut wire, mut authentic) = (Vec::new(), Vec::new());
    let (mut certain, mut is_altered) = (None, false);
    while let Some((&[count, length], after)) = rest.split_first_chunk().filter(|_| wire.len() < 1 << 17) {
        let bytes;
        (bytes, rest) = after.split_at(after.len().min(length.into()));
        let inner = bytes.repeat(count.into());
        is_altered |= count == 0 && !bytes.is_empty();
        match inner.iter().rposition(|byte| *byte != 0) {
            Some(end @ 1..) if inner[end] == DATA && inner.len() <= INNER_MAX && !is_altered => {
                authentic.extend_from_slice(&inner[..end]);
            }
            _ => certain = certain.or(Some(authentic.len())),
        }
        wire.extend(if count == 0 { bytes.to_vec() } else { peer.seal(inner) });
    }
    let size = |root: u8| usize::from(root).pow(2) + 1;
    let (mut buffer, mut received) = (vec![0; size(read)], Vec::new());
    for piece in wire.chunks(size(write)) {
        peer.stream.write_all(piece).expect("the socket was drained");
        if !drain(&socket, &mut buffer, &mut received) {
            assert!(!matches!((&socket).read(&mut buffer), Ok(1..)), "data after the end");
            break;
        }
    }
    assert!(authentic.starts_with(&received), "data that was not sent");
    assert!(received.len() >= certain.unwrap_or(authentic.len()), "data was lost");
});
