//! Tests short-circuit reads.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use mooseng_env::fd_passing::Mailbox;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkCause, ChunkId, ReplicaId};

use crate::support::{TIMEOUT, fault, pattern, start, token, write, write_request};

#[test]
fn local_reader_gets_read_only_descriptor_of_idle_copy() {
    let server = start(vec![]);
    let mut client = server.connect();
    let bytes = pattern(300_000, 1);
    write(&mut client, &write_request(&token(7, 1, 1, true), 7, 0, &bytes, &[]), &bytes).unwrap();

    let mailbox = Mailbox::open().unwrap();
    let request = pb::LendCopyRequest {
        token: token(7, 1, 1, false),
        chunk: 7,
        version: 1,
        mailbox: mailbox.name().to_vec().into(),
        ..Default::default()
    };
    let busy = client.call(&request, &[], TIMEOUT).unwrap_err();
    assert_eq!(fault(&busy), Some((0, ChunkCause::Busy)), "it has just been written");
    let begun = Instant::now();
    let lent = loop {
        match client.call(&request, &[], TIMEOUT) {
            Ok(lent) => break lent,
            Err(error) => assert!(begun.elapsed() < Duration::from_secs(20), "{error}"),
        }
    };
    assert_eq!((lent.lent, lent.version, lent.copy_length), (true, 1, 300_000));
    let mut file = mailbox.take(&lent.receipt).unwrap();
    let mut read = vec![0; bytes.len()];
    file.read_exact_at(&mut read, 0).unwrap();
    assert!(
        checksum::matches(ReplicaId::full_copy(ChunkId::from_raw(7)), 0, &read, &lent.checksums)
            && read == bytes
    );
    assert!(file.write_all(b"x").is_err());

    drop(mailbox);
    let elsewhere = client.call(&request, &[], TIMEOUT).unwrap();
    assert_eq!(elsewhere, pb::LendCopyReply::default());
    let old = client.call(&pb::LendCopyRequest { version: 2, ..request.clone() }, &[], TIMEOUT).unwrap_err();
    assert_eq!(fault(&old), Some((0, ChunkCause::Stale)));
    let other = client.call(&pb::LendCopyRequest { chunk: 8, ..request }, &[], TIMEOUT).unwrap_err();
    assert_eq!(fault(&other), Some((0, ChunkCause::TokenInvalid)));
}
