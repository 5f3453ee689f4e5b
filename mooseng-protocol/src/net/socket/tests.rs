//! Tests of plaintext sockets.

use std::fs::File;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use super::*;

const LIMIT: Duration = Duration::from_secs(5);

fn pair() -> (Socket, Socket) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let calling = Socket::connect(listener.local_addr().unwrap(), LIMIT).unwrap();
    (calling, Socket::accepted(listener.accept().unwrap().0))
}

/// Sends until the buffers of the non-reading peer are full. Returns the bytes sent.
fn fill(socket: &Socket) -> usize {
    socket.set_nonblocking(true).unwrap();
    let sent = std::iter::from_fn(|| { socket }.write(&[0; 65_536]).ok()).sum();
    socket.set_nonblocking(false).unwrap();
    sent
}

#[test]
fn dial_reports_connection_or_error() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let dialled = Socket::dial(address).unwrap();
    assert!(dialled.wait_writable(LIMIT).unwrap());
    assert!(dialled.is_connected().unwrap());
    assert_eq!(dialled.peer_address().unwrap(), address);
    // The accepted socket keeps the port from being assigned to a parallel test.
    let _accepted = listener.accept().unwrap();
    drop(listener);
    let refused = Socket::dial(address).and_then(|socket| {
        assert!(socket.wait_writable(LIMIT)?);
        socket.is_connected()
    });
    assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
}

#[test]
fn shutdown_unblocks_reader() {
    for how in [Shutdown::Read, Shutdown::Both] {
        let (socket, _peer) = pair();
        let socket = Arc::new(socket);
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        let (begins, started) = sync_channel(0);
        let reader = Arc::clone(&socket);
        let thread = std::thread::spawn(move || {
            begins.send(()).unwrap();
            { &*reader }.read(&mut [0]).unwrap()
        });
        started.recv().unwrap();
        socket.shutdown(how).unwrap();
        assert_eq!(thread.join().unwrap(), 0, "{how:?}");
    }
}

#[test]
fn vectored_send_uses_one_write() {
    let (sender, receiver) = pair();
    let slices = [b"one".as_slice(), b"and", b"another"].map(IoSlice::new);
    assert_eq!({ &sender }.write_vectored(&slices).unwrap(), 13);
    let mut got = [0; 13];
    { &receiver }.read_exact(&mut got).unwrap();
    assert_eq!(&got, b"oneandanother");
}

#[test]
fn send_file_sends_range_and_reports_unsupported_file() {
    let (sender, receiver) = pair();
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::memfd_create("content", flags).unwrap());
    let bytes: Vec<u8> = (0..100_000u32).map(|i| (i % 251) as u8).collect();
    file.write_all(&bytes).unwrap();
    assert_eq!(sender.send_file(file.as_fd(), 70_001, 20_000).unwrap(), Some(20_000));
    assert_eq!(sender.send_file(file.as_fd(), 99_999, 20_000).unwrap(), Some(1), "the file ends");
    assert_eq!(sender.send_file(file.as_fd(), 100_000, 1).unwrap(), Some(0));
    let directory = File::open("/").unwrap();
    assert_eq!(sender.send_file(directory.as_fd(), 0, 1).unwrap(), None);
    drop(sender);
    let mut got = Vec::new();
    { &receiver }.read_to_end(&mut got).unwrap();
    assert!(got == [&bytes[70_001..90_001], &bytes[99_999..]].concat());
}

#[test]
fn write_to_full_socket_times_out() {
    let (sender, receiver) = pair();
    sender.set_write_timeout(Some(Duration::from_millis(5))).unwrap();
    let sent = fill(&sender);
    assert!(!sender.wait_writable(Duration::ZERO).unwrap());
    assert_eq!({ &sender }.write(&[0; 65_536]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    { &receiver }.read_exact(&mut vec![0; sent]).unwrap();
    assert!(sender.wait_writable(LIMIT).unwrap());
}

#[test]
fn poll_reports_readable_and_closed_sockets() {
    let ((first, to_first), (second, to_second), (third, _to_third)) = (pair(), pair(), pair());
    let sockets = [&first, &second, &third];
    assert!(Socket::readable(&sockets, Duration::ZERO).unwrap().is_empty());
    { &to_second }.write_all(b"x").unwrap();
    assert_eq!(Socket::readable(&sockets, LIMIT).unwrap(), [1]);
    { &second }.read_exact(&mut [0]).unwrap();
    drop(to_first);
    assert_eq!(Socket::readable(&sockets, LIMIT).unwrap(), [0]);
    drop(to_second);
}

#[test]
fn unsent_bytes_are_counted_until_received() {
    let (sender, receiver) = pair();
    let sent = fill(&sender);
    assert!(sender.unsent_bytes() > 0);
    { &receiver }.read_exact(&mut vec![0; sent]).unwrap();
    for _ in 0..1000 {
        if sender.unsent_bytes() == 0 {
            return;
        }
        std::thread::yield_now();
    }
    // The last acknowledgement may be late.
    assert!(sender.unsent_bytes() < sent as u64);
}
