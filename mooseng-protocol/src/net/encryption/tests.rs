//! Tests of encrypted sockets, against each other and against rustls's own record layer.

use std::io::{ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::time::Duration;

use rustls::{AlertDescription, ClientConnection, Error, ServerConnection, StreamOwned};

use super::buffer::SMALL;
use super::testing::{Configs, LIMIT, bare_pair, handshake};
use super::*;
use crate::net::Socket;

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i % 251) as u8).collect()
}

fn put(mut socket: &Socket, bytes: &[u8]) {
    socket.write_all(bytes).unwrap();
}

fn get(mut socket: &Socket, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    socket.read_exact(&mut bytes).unwrap();
    bytes
}

/// Reads to the end. Returns the data and the error, if any.
fn rest(mut socket: &Socket) -> (Vec<u8>, Option<Error>) {
    let mut bytes = Vec::new();
    let error = socket.read_to_end(&mut bytes).err();
    (bytes, error.map(|error| tls_error(&error).unwrap_or_else(|| panic!("{error}")).clone()))
}

/// Takes `length` bytes from the kernel, past the decryption.
fn intercept(socket: &Socket, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    assert_eq!(receive(socket.as_fd(), &mut bytes, RecvFlags::WAITALL).unwrap(), length);
    bytes
}

fn inject(socket: &Socket, bytes: &[u8]) {
    assert_eq!(send(socket.as_fd(), bytes, SendFlags::empty()).unwrap(), bytes.len());
}

/// Returns the records of `messages` from the caller, which the acceptor has not seen.
fn records((caller, acceptor): &(Socket, Socket), messages: &[&[u8]]) -> Vec<Vec<u8>> {
    let record = |message: &&[u8]| {
        put(caller, message);
        intercept(acceptor, message.len() + record::OVERHEAD)
    };
    messages.iter().map(record).collect()
}

fn update_keys_often(socket: &Socket) {
    socket.established().unwrap().sender.lock().records_per_key = 3;
}

#[test]
fn both_sides_learn_the_session_and_resume_it_per_address() {
    let configs = Configs::new();
    let connect = |port| {
        let pair = bare_pair();
        configs.start(&pair, ([127, 0, 0, 1], port).into());
        assert_eq!({ &pair.0 }.write(b"early").unwrap_err().kind(), ErrorKind::NotConnected);
        handshake(&pair).into_iter().for_each(Result::unwrap);
        // The tickets precede the first reply.
        put(&pair.1, b"x");
        get(&pair.0, 1);
        let [caller, acceptor] = [&pair.0, &pair.1].map(|socket| socket.tls().unwrap().clone());
        assert_eq!((caller.channel_binding, caller.resumed), (acceptor.channel_binding, acceptor.resumed));
        for session in [&caller, &acceptor] {
            assert_eq!(session.alpn, ALPN_FRAMES);
            assert_eq!(session.peer_certificates, std::slice::from_ref(&configs.certificate));
        }
        caller
    };
    let sessions = [1, 2, 1, 1, 1, 2].map(connect);
    assert_eq!(sessions.each_ref().map(|it| it.resumed), [false, false, true, true, true, true]);
    assert_ne!(sessions[0].channel_binding, sessions[2].channel_binding);
}

/// Echoes `data` through a peer of rustls, which asks for a key update after each piece.
fn exchange<S: Read + Write>(socket: &Socket, peer: &mut S, update: impl Fn(&mut S)) {
    update_keys_often(socket);
    for length in [1, 100, 16_384, 16_385, 40_000, 7] {
        let (data, mut got) = (pattern(length), vec![0; length]);
        put(socket, &data);
        peer.read_exact(&mut got).unwrap();
        update(peer);
        peer.write_all(&got).and_then(|()| peer.flush()).unwrap();
        assert!(get(socket, length) == data);
    }
    socket.shutdown(Shutdown::Write).unwrap();
    assert_eq!(peer.read(&mut [0]).unwrap(), 0, "rustls requires close_notify");
}

#[test]
fn records_key_updates_and_exporter_agree_with_rustls_for_every_cipher() {
    const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
    for suite in rustls::crypto::ring::ALL_CIPHER_SUITES.iter().filter(|suite| suite.tls13().is_some()) {
        let provider = super::testing::provider();
        let configs =
            Configs::with(rustls::crypto::CryptoProvider { cipher_suites: vec![*suite], ..provider });
        let finish = |socket: &Socket, peer: &mut (dyn FnMut() + Send)| {
            std::thread::scope(|scope| {
                scope.spawn(peer);
                socket.handshake_while(LIMIT, LIMIT, &mut || true).unwrap();
            });
            socket.tls().unwrap().channel_binding
        };

        let (socket, bare) = bare_pair();
        socket.start_tls(&configs.client, socket.peer_address().unwrap(), ALPN_FRAMES).unwrap();
        let mut peer = StreamOwned::new(ServerConnection::new(configs.server.clone()).unwrap(), &bare);
        let binding = finish(&socket, &mut || _ = peer.conn.complete_io(&mut peer.sock).unwrap());
        assert_eq!(peer.conn.export_keying_material([0; 32], LABEL, None).unwrap(), binding);
        exchange(&socket, &mut peer, |peer| peer.conn.refresh_traffic_keys().unwrap());

        let (bare, socket) = bare_pair();
        socket.accept_tls(&configs.server).unwrap();
        let client = ClientConnection::new(configs.client.clone(), "test".try_into().unwrap()).unwrap();
        let mut peer = StreamOwned::new(client, &bare);
        let binding = finish(&socket, &mut || _ = peer.conn.complete_io(&mut peer.sock).unwrap());
        assert_eq!(peer.conn.export_keying_material([0; 32], LABEL, None).unwrap(), binding);
        exchange(&socket, &mut peer, |peer| peer.conn.refresh_traffic_keys().unwrap());
    }
}

#[test]
fn four_threads_transfer_in_both_directions_and_leave_small_buffers() {
    let (caller, acceptor) = Configs::new().pair();
    let data = pattern(12_000_000);
    std::thread::scope(|scope| {
        for socket in [&caller, &acceptor] {
            update_keys_often(socket);
            let data = &data;
            scope.spawn(move || data.chunks(1_000_003).for_each(|piece| put(socket, piece)));
            scope.spawn(move || {
                let mut left = &data[..];
                for length in [1, 16_384, 700_000, 5].into_iter().cycle() {
                    let Some(expected) = left.split_off(..length.min(left.len())) else { break };
                    assert!(get(socket, expected.len()) == expected);
                    if left.is_empty() {
                        break;
                    }
                }
            });
        }
    });
    for channel in [&caller, &acceptor].map(|socket| socket.established().unwrap()) {
        assert!(
            channel.sender.lock().output.size() <= SMALL && channel.receiver.lock().input.size() <= SMALL
        );
    }
}

#[test]
fn every_byte_reported_as_written_arrives_without_a_flush() {
    let (sender, receiver) = Configs::new().pair();
    update_keys_often(&sender);
    let data = pattern(24_000_000);
    let (mut sent, mut short_writes) = (0, 0);
    while sent < data.len() {
        let (head, tail) = data[sent..].split_at(9.min(data.len() - sent));
        let count = sender.send_at_once(&[head, &[], tail].map(IoSlice::new)).unwrap();
        assert!(get(&receiver, count) == data[sent..sent + count]);
        sent += count;
        short_writes += 1;
    }
    assert!(short_writes > 1);
}

#[test]
fn write_that_timed_out_can_only_be_continued() {
    let (sender, receiver) = Configs::new().pair();
    let data = pattern(24_000_000);
    sender.set_write_timeout(Some(Duration::from_millis(5))).unwrap();
    let mut sent = 0;
    let error = loop {
        match { &sender }.write(&data[sent..]) {
            Ok(count) => sent += count,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    for other in [&data[sent + 1..], &data[sent..=sent]] {
        assert_eq!({ &sender }.write(other).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    assert!(sender.continue_in_plaintext().is_err() && sender.is_encrypted());
    sender.set_write_timeout(Some(LIMIT)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| put(&sender, &data[sent..]));
        assert!(get(&receiver, data.len()) == data);
    });
}

#[test]
fn readable_reports_buffered_data_but_no_incomplete_record() {
    let pair = Configs::new().pair();
    let (caller, acceptor) = &pair;
    let readable = |wait| !Socket::readable(&[acceptor], wait).unwrap().is_empty();
    let record = records(&pair, &[b"secret"]).remove(0);
    assert!(!record.windows(6).any(|window| window == b"secret"));
    inject(caller, &record[..10]);
    assert!(!readable(Duration::from_millis(20)));
    acceptor.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
    assert_eq!({ acceptor }.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    inject(caller, &record[10..]);
    assert!(readable(LIMIT));
    assert_eq!(get(acceptor, 2), b"se");
    assert!(readable(LIMIT) && acceptor.has_buffered() && !acceptor.is_drained());
    assert_eq!(get(acceptor, 4), b"cret");
    assert!(!readable(Duration::ZERO));
    caller.shutdown(Shutdown::Both).unwrap();
    assert!(readable(LIMIT));
    assert_eq!(rest(acceptor), (Vec::new(), None), "a close without close_notify is no error");
}

#[test]
fn every_altered_byte_ends_the_connection_after_the_intact_data() {
    let configs = Configs::new();
    for place in 0..3 + record::OVERHEAD {
        let (pair, before) = (configs.pair(), bad_tls_records());
        let mut records = records(&pair, &[b"one", b"two", &[0; 1000]]);
        records[1][place] ^= 1;
        inject(&pair.0, &records.concat());
        let (data, error) = rest(&pair.1);
        assert!(data == b"one" && error.is_some(), "{place}: {error:?}");
        assert_eq!(rest(&pair.1), (Vec::new(), error), "the error lasts");
        assert!(bad_tls_records() > before);
        assert!(matches!(rest(&pair.0).1, Some(Error::AlertReceived(_))));
        assert!({ &pair.1 }.write(b"x").is_err());
    }
}

#[test]
fn repeated_or_missing_record_is_an_error() {
    for (order, delivered) in [([0, 0], &b"one"[..]), ([1, 0], b"")] {
        let pair = Configs::new().pair();
        let records = records(&pair, &[b"one", b"two"]);
        inject(&pair.0, &order.map(|place| records[place].clone()).concat());
        assert_eq!(rest(&pair.1), (delivered.to_vec(), Some(Error::DecryptError)));
    }
}

#[test]
fn relay_that_alters_a_byte_is_detected_in_the_handshake_and_after_it() {
    let (configs, data) = (Configs::new(), pattern(100_000));
    for altered in [20, 300, 50_000] {
        let ((caller, inner), (outer, acceptor)) = (bare_pair(), bare_pair());
        let relay = |mut from: &Socket, mut to: &Socket, altered: usize| {
            let (mut bytes, mut passed) = ([0; 1000], 0);
            while let Ok(count @ 1..) = from.read(&mut bytes) {
                if let Some(byte) = bytes[..count].get_mut(altered.wrapping_sub(passed)) {
                    *byte ^= 0x40;
                }
                passed += count;
                drop(to.write_all(&bytes[..count]));
            }
            drop(to.shutdown(Shutdown::Write));
        };
        std::thread::scope(|scope| {
            scope.spawn(|| relay(&inner, &outer, altered));
            scope.spawn(|| relay(&outer, &inner, 1 << 30));
            let pair = (caller, acceptor);
            configs.start(&pair, pair.0.peer_address().unwrap());
            let results = handshake(&pair);
            if altered < 1000 {
                assert!(results[1].is_err() && pair.1.tls().is_none());
                return;
            }
            drop({ &pair.0 }.write_all(&data));
            let (got, error) = rest(&pair.1);
            assert!(got.len() < altered && data.starts_with(&got));
            assert_eq!(error, Some(Error::DecryptError));
        });
    }
}

#[test]
fn plaintext_that_arrives_with_the_last_record_is_kept() {
    let (caller, acceptor) = Configs::new().pair();
    let file = std::fs::File::open("/proc/self/exe").unwrap();
    assert_eq!(acceptor.send_file(file.as_fd(), 1, 3).unwrap(), None);
    put(&acceptor, b"welcome");
    acceptor.continue_in_plaintext().unwrap();
    put(&acceptor, b"MNG1");
    assert_eq!(acceptor.send_file(file.as_fd(), 1, 3).unwrap(), Some(3));
    let mut bytes = [0; 100];
    assert_eq!({ &caller }.read(&mut bytes).unwrap(), 7);
    assert_eq!({ &caller }.read(&mut bytes).unwrap_err().kind(), ErrorKind::Interrupted);
    caller.continue_in_plaintext().unwrap();
    assert!(caller.has_buffered() && !caller.is_encrypted() && caller.tls().is_some());
    assert_eq!(get(&caller, 7), b"MNG1ELF");
    put(&acceptor, b"more");
    assert_eq!(get(&caller, 4), b"more");
    put(&caller, b"bare");
    assert_eq!(intercept(&acceptor, 4), b"bare");
}

#[test]
fn plaintext_caller_is_served_unencrypted() {
    let (caller, acceptor) = bare_pair();
    acceptor.accept_tls(&Configs::new().server).unwrap();
    assert!(!acceptor.handshake().unwrap() && acceptor.is_handshaking());
    put(&caller, b"MNG1");
    acceptor.handshake_while(LIMIT, LIMIT, &mut || true).unwrap();
    assert!(acceptor.tls().is_none() && !acceptor.is_encrypted());
    assert_eq!(get(&acceptor, 4), b"MNG1");
}

#[test]
fn caller_never_falls_back_to_plaintext_by_itself() {
    for answer in [&b"MNG1 error"[..], b""] {
        let (caller, server) = bare_pair();
        caller.start_tls(&Configs::new().client, caller.peer_address().unwrap(), ALPN_FRAMES).unwrap();
        let mut slices = 0;
        let silent = caller.handshake_while(Duration::MAX, Duration::from_millis(1), &mut || {
            slices += 1;
            slices < 3
        });
        assert_eq!((silent.unwrap_err().kind(), slices), (ErrorKind::TimedOut, 3));
        put(&server, answer);
        server.shutdown(Shutdown::Write).unwrap();
        let error = caller.handshake_while(LIMIT, LIMIT, &mut || true).unwrap_err();
        assert_eq!(tls_error(&error).is_none(), answer.is_empty());
        assert!(caller.handshake().is_err() && { &caller }.write(b"secret").is_err());
    }
}

#[test]
fn refused_certificate_reaches_the_peer_as_an_alert() {
    let (own, foreign) = (Configs::new(), Configs::new());
    let is_alert = |error: &io::Error| matches!(tls_error(error), Some(Error::AlertReceived(_)));
    let pair = bare_pair();
    Configs { server: foreign.server, ..Configs::new() }.start(&pair, pair.0.peer_address().unwrap());
    let [caller, acceptor] = handshake(&pair).map(Result::unwrap_err);
    assert!(matches!(tls_error(&caller), Some(Error::InvalidCertificate(_))) && is_alert(&acceptor));

    let mut client = rustls::ClientConfig::clone(&own.client);
    client.client_auth_cert_resolver = foreign.client.client_auth_cert_resolver.clone();
    let pair = bare_pair();
    Configs { client: client.into(), ..own }.start(&pair, pair.0.peer_address().unwrap());
    let [caller, acceptor] = handshake(&pair);
    assert!(
        caller.is_ok() && matches!(tls_error(&acceptor.unwrap_err()), Some(Error::InvalidCertificate(_)))
    );
    assert!(matches!(rest(&pair.0).1, Some(Error::AlertReceived(it)) if it != AlertDescription::CloseNotify));
}
