//! Tests peer and file errors as a client sees them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mooseng_protocol::frame::FLAG_REPLY;
use mooseng_protocol::pb;
use mooseng_types::ChunkCause;

use crate::support::{
    Server, TIMEOUT, fault, pattern, read, read_request, start, token, write, write_request,
};

/// Time after which a written copy is sent from its file.
const COOL: Duration = Duration::from_millis(1100);

fn cool_down() {
    let begun = Instant::now();
    while begun.elapsed() < COOL {
        std::thread::park_timeout(COOL);
    }
}

/// A server with a copy of chunk 5 that is sent from its file, and the file.
fn server_with_copy(bytes: &[u8]) -> (Server, PathBuf) {
    let server = start(vec![]);
    write(&mut server.connect(), &write_request(&token(5, 1, 1, true), 5, 0, bytes, &[]), bytes).unwrap();
    cool_down();
    let paths =
        ["disk-a", "disk-b"].map(|disk| server.dir.path().join(disk).join("05/0000000000000005.data"));
    let path = paths.into_iter().find(|path| path.exists()).unwrap();
    (server, path)
}

fn verified(server: &Server) -> Option<(u32, ChunkCause)> {
    let request = pb::ReadChunkRequest { verify: true, ..read_request(5, 1, 0, 1 << 20) };
    server.connect().call(&request, &[], TIMEOUT).err().and_then(|error| fault(&error))
}

#[test]
fn short_file_breaks_copy_on_zero_copy_read() {
    let (server, path) = server_with_copy(&pattern(1 << 20, 1));
    assert!(read(&mut server.connect(), 5, 1, 0, 1 << 20).is_ok());
    std::fs::OpenOptions::new().write(true).open(path).unwrap().set_len(100).unwrap();
    assert!(read(&mut server.connect(), 5, 1, 0, 1 << 20).is_err(), "a partial reply fails the connection");
    let begun = Instant::now();
    loop {
        let error = read(&mut server.connect(), 5, 1, 0, 1 << 20).unwrap_err();
        if fault(&error) == Some((0, ChunkCause::Damaged)) {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "{error}");
    }
}

#[test]
fn verifying_read_detects_damage() {
    let (server, path) = server_with_copy(&pattern(1 << 20, 1));
    assert_eq!(verified(&server), None);
    std::fs::OpenOptions::new().write(true).open(path).unwrap().write_all_at(b"rot", 500_000).unwrap();
    assert_eq!(verified(&server), Some((0, ChunkCause::Damaged)));
    let after = read(&mut server.connect(), 5, 1, 500_000, 10).unwrap_err();
    assert_eq!(fault(&after), Some((0, ChunkCause::Damaged)));
    let created = write_request(&token(5, 1, 1, true), 5, 0, b"again", &[]);
    let created = write(&mut server.connect(), &created, b"again").unwrap_err();
    assert_eq!(fault(&created), Some((0, ChunkCause::Damaged)), "never recreated");
}

/// The socket may still refer to the file's pages when the server stops waiting for the reader.
#[test]
fn write_past_a_stalled_reader_changes_only_its_bytes_and_damages_no_copy() {
    const AT: usize = 500_000;
    let old = pattern(1 << 20, 1);
    let mut new = old.clone();
    new[AT..AT + 3].copy_from_slice(b"new");
    let (server, _) = server_with_copy(&old);
    let mut reader = server.connect();
    let request = read_request(5, 1, 0, 1 << 20);
    // More than the sockets hold, so that the last replies stay with the server.
    let ids: Vec<u64> = (0..4).map(|_| reader.send(&request, &[], TIMEOUT).unwrap()).collect();

    let mut writer = server.connect();
    let change = write_request(&token(5, 1, 1, true), 5, AT as u32, b"new", &[]);
    let begun = Instant::now();
    while let Err(error) = write(&mut writer, &change, b"new") {
        assert_eq!(fault(&error), Some((0, ChunkCause::Busy)), "{error}");
        assert!(begun.elapsed() < TIMEOUT, "{error}");
    }

    let chunk = mooseng_types::ReplicaId::full_copy(mooseng_types::ChunkId::from_raw(5));
    // The replies come in any order.
    for _ in &ids {
        let frame = reader.reader().receive().unwrap();
        assert!(frame.header.flags == FLAG_REPLY && ids.contains(&frame.header.request));
        let reply: pb::ReadChunkReply = prost::Message::decode(frame.body).unwrap();
        let mut got = vec![0; reader.reader().payload_left()];
        reader.reader().read_payload(&mut got).unwrap();
        let has_sums_of = |bytes| mooseng_protocol::checksum::matches(chunk, 0, bytes, &reply.checksums);
        if has_sums_of(&old) {
            // If the bytes are new, the client notices the mismatch and asks for a verified read.
            assert!(got == old || got == new, "other bytes changed on their way");
        } else {
            assert!(has_sums_of(&new) && got == new, "the reply is of neither version");
        }
    }
    assert_eq!(verified(&server), None);
    assert!(read(&mut reader, 5, 1, 0, 1 << 20).unwrap().1 == new);
}

#[test]
fn slow_hello_is_disconnected() {
    let server = start(vec![]);
    let mut peer = TcpStream::connect(server.address()).unwrap();
    peer.set_read_timeout(Some(Duration::from_millis(700))).unwrap();
    // Trickle the first bytes of a frame, too few for the server to reject its header.
    let mut bytes = b"MNG1".iter().chain(&[1; 9]);
    assert!(bytes.any(|byte| peer.write_all(&[*byte]).is_err() || matches!(peer.read(&mut [0]), Ok(0))));
}
