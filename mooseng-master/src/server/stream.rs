//! A buffered non-blocking stream for accepted and dialed connections. It reads and writes what it can without
//! blocking, and resumes when the poll reports readiness. If TLS was started on the socket, reading and flushing
//! also advance its handshake.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};

use bytes::{Buf as _, BytesMut};
use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use mooseng_protocol::frame::{self, Frame, FrameError};
use mooseng_protocol::transport::Socket;

/// Bytes taken from one connection in one turn, so that none starves the others.
pub(super) const READ_MAX: usize = 1 << 20;

/// The size that each buffer of a connection keeps when it is drained. Most frames are short, and a long one must not pin
/// its buffer forever.
const BUFFER_KEPT: usize = 4 << 10;

/// The state of a connection's input after its read limit for the turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadState {
    /// No data is left; the poll reports new data.
    Nothing,
    /// Data may be left. The poll has reported it once and does not do so again.
    More,
    /// The connection has ended.
    End,
}

#[derive(Debug)]
pub(super) struct Stream {
    socket: Socket,
    token: Token,
    input: BytesMut,
    output: BytesMut,
    /// Whether the buffers have held more than [`BUFFER_KEPT`] since they were allocated.
    input_has_grown: bool,
    output_has_grown: bool,
    /// Whether the socket is presumed connected and writable.
    may_write: bool,
    /// Whether write readiness is registered with the poll.
    waits_to_write: bool,
    /// Whether the poll has reported that the peer closed its sending side.
    read_closed: bool,
    /// How many queued bytes must still be sent encrypted before the connection continues in plaintext; `None` if no
    /// such switch is pending.
    plaintext_after: Option<usize>,
    /// Why the input ended.
    error: Option<io::Error>,
}

impl Stream {
    /// Wraps a connected non-blocking socket and registers it with the poll as `token`.
    pub(super) fn connected(socket: Socket, registry: &Registry, token: Token) -> io::Result<Self> {
        Self::new(socket, registry, token, true)
    }

    /// Wraps a dialed socket. Its first poll event reports success or failure of the connection.
    pub(super) fn dialled(socket: Socket, registry: &Registry, token: Token) -> io::Result<Self> {
        Self::new(socket, registry, token, false)
    }

    fn new(socket: Socket, registry: &Registry, token: Token, may_write: bool) -> io::Result<Self> {
        let waits_to_write = !may_write;
        registry.register(&mut SourceFd(&fd(&socket)), token, interest(waits_to_write))?;
        let input = BytesMut::new();
        let output = BytesMut::new();
        Ok(Self {
            socket,
            token,
            input,
            output,
            input_has_grown: false,
            output_has_grown: false,
            may_write,
            waits_to_write,
            read_closed: false,
            plaintext_after: None,
            error: None,
        })
    }

    /// Deregisters the socket from the poll.
    pub(super) fn deregister(&self, registry: &Registry) {
        // The socket is closed next, which deregisters it in any case.
        drop(registry.deregister(&mut SourceFd(&fd(&self.socket))));
    }

    pub(super) fn socket(&self) -> &Socket {
        &self.socket
    }

    /// The bytes that were read and not consumed.
    pub(super) fn input(&self) -> &[u8] {
        &self.input
    }

    /// Returns the socket and the bytes that were read and not consumed.
    pub(super) fn into_socket(self) -> (Socket, BytesMut) {
        (self.socket, self.input)
    }

    /// Whether the TLS handshake has not ended. Queued bytes wait for it.
    pub(super) fn is_handshaking(&self) -> bool {
        self.socket.is_handshaking()
    }

    /// Returns the error behind [`ReadState::End`]; `None` after an ordinary close.
    pub(super) fn take_error(&mut self) -> Option<io::Error> {
        self.error.take()
    }

    /// Ends encryption after the bytes that are queued now. The peer's last encrypted frame must have been read.
    pub(super) fn continue_in_plaintext(&mut self) {
        self.plaintext_after = Some(self.output.len());
    }

    /// Switches to plaintext once the last encrypted byte has been written.
    fn switch_if_due(&mut self) -> io::Result<()> {
        if self.plaintext_after != Some(0) {
            return Ok(());
        }
        self.plaintext_after = None;
        self.socket.continue_in_plaintext()
    }

    /// Handles a poll event.
    pub(super) fn event(&mut self, event: &Event) {
        self.may_write |= event.is_writable();
        self.read_closed |= event.is_read_closed();
    }

    /// Reads the available data through `scratch`, up to `limit` bytes or slightly more.
    pub(super) fn fill(&mut self, scratch: &mut [u8], limit: usize) -> ReadState {
        self.try_fill(scratch, limit).unwrap_or_else(|error| {
            self.error = Some(error);
            ReadState::End
        })
    }

    fn try_fill(&mut self, scratch: &mut [u8], limit: usize) -> io::Result<ReadState> {
        if self.is_handshaking() && !self.socket.handshake()? {
            return Ok(ReadState::Nothing);
        }
        self.switch_if_due()?;
        let mut taken = 0;
        while taken < limit {
            match (&self.socket).read(scratch) {
                Ok(0) => return Ok(ReadState::End),
                Ok(count) => {
                    self.input.extend_from_slice(&scratch[..count]);
                    self.input_has_grown |= self.input.len() > BUFFER_KEPT;
                    taken += count;
                    // A short read has drained the socket, so another read would only cost a system call. But the poll
                    // does not repeat a close that it has already reported, so after one the loop reads on to the end.
                    if count < scratch.len() && self.socket.is_drained() && !self.read_closed {
                        return Ok(ReadState::Nothing);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(ReadState::Nothing),
                // Plaintext follows the encrypted bytes, and the caller must first see the frame that announces it.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => break,
                Err(error) => return Err(error),
            }
        }
        Ok(ReadState::More)
    }

    /// Returns the next complete frame from the input.
    pub(super) fn next_frame(&mut self, body_max: usize) -> Result<Option<Frame>, FrameError> {
        let frame = frame::decode_up_to(&mut self.input, body_max);
        if self.input.is_empty() && self.input_has_grown {
            self.input_has_grown = false;
            self.input = BytesMut::new();
        }
        frame
    }

    /// Queues bytes to be written by the next flush.
    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
    }

    /// Bytes that wait to be written.
    pub(super) fn unsent(&self) -> usize {
        self.output.len()
    }

    /// Whether a flush has something to do.
    pub(super) fn wants_flush(&self) -> bool {
        if self.is_handshaking() {
            return self.may_write && self.socket.handshake_wants_write();
        }
        self.may_write && !self.output.is_empty()
    }

    /// Writes what the socket accepts, and waits for write readiness if output is left. After an error the connection
    /// is unusable.
    pub(super) fn flush(&mut self, registry: &Registry) -> io::Result<()> {
        self.output_has_grown |= self.output.len() > BUFFER_KEPT;
        while self.wants_flush() {
            if self.is_handshaking() {
                let has_ended = self.socket.handshake()?;
                // A handshake that still has bytes to write has found the socket full.
                self.may_write = has_ended || !self.socket.handshake_wants_write();
                continue;
            }
            self.switch_if_due()?;
            let end = self.plaintext_after.unwrap_or(self.output.len());
            match (&self.socket).write(&self.output[..end]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => {
                    self.output.advance(sent);
                    self.plaintext_after = self.plaintext_after.map(|left| left - sent);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.may_write = false,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.switch_if_due()?;
        if self.output.is_empty() && self.output_has_grown {
            self.output_has_grown = false;
            self.output = BytesMut::new();
        }
        let waits = !self.may_write;
        if waits != self.waits_to_write {
            registry.reregister(&mut SourceFd(&fd(&self.socket)), self.token, interest(waits))?;
            self.waits_to_write = waits;
        }
        Ok(())
    }
}

fn fd(socket: &Socket) -> RawFd {
    socket.as_fd().as_raw_fd()
}

fn interest(waits_to_write: bool) -> Interest {
    if waits_to_write { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE }
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::time::Duration;

    use mio::{Events, Poll};
    use mooseng_protocol::tls::{NodeTls, unverified_client_config};
    use mooseng_protocol::transport::ALPN_FRAMES;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// Returns a registered stream and its peer.
    fn pair(poll: &Poll) -> (Stream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        peer.set_read_timeout(Some(LIMIT)).unwrap();
        let socket = Socket::accepted(listener.accept().unwrap().0);
        socket.set_nonblocking(true).unwrap();
        (Stream::connected(socket, poll.registry(), Token(0)).unwrap(), peer)
    }

    /// Passes the next poll events to the stream. Returns whether it is readable.
    fn poll_events(poll: &mut Poll, stream: &mut Stream) -> bool {
        let mut events = Events::with_capacity(8);
        poll.poll(&mut events, Some(LIMIT)).unwrap();
        for event in &events {
            stream.event(event);
        }
        events.iter().any(Event::is_readable)
    }

    #[test]
    fn read_limit_reports_remaining_data() {
        let mut poll = Poll::new().unwrap();
        let (mut stream, mut peer) = pair(&poll);
        let sent: Vec<u8> = (0..100).collect();
        peer.write_all(&sent).unwrap();
        assert!(poll_events(&mut poll, &mut stream));
        let mut fill = || stream.fill(&mut [0; 16], 48);
        assert_eq!([fill(), fill(), fill()], [ReadState::More, ReadState::More, ReadState::Nothing]);
        drop(peer);
        while fill() != ReadState::End {}
        assert_eq!(stream.input, sent);
    }

    #[test]
    fn close_is_detected_with_last_bytes() {
        let mut poll = Poll::new().unwrap();
        let (mut stream, mut peer) = pair(&poll);
        peer.write_all(&[1; 10]).unwrap();
        peer.shutdown(Shutdown::Write).unwrap();
        while !stream.read_closed {
            assert!(poll_events(&mut poll, &mut stream));
        }
        assert_eq!(stream.fill(&mut [0; 16], 48), ReadState::End);
        assert_eq!(stream.input, [1; 10].as_slice());
    }

    #[test]
    fn output_waits_for_slow_reader() {
        let mut poll = Poll::new().unwrap();
        let (mut stream, mut peer) = pair(&poll);
        let sent: Vec<u8> = (0..16_000_000u32).map(|i| (i % 251) as u8).collect();
        stream.send(&sent);
        stream.flush(poll.registry()).unwrap();
        assert!(stream.unsent() > 0 && stream.unsent() < sent.len(), "{}", stream.unsent());
        assert!(!stream.wants_flush(), "the socket buffer is full");
        let reader = std::thread::spawn(move || {
            let mut got = vec![0; 16_000_000];
            peer.read_exact(&mut got).map(|()| (got, peer)).unwrap()
        });
        while stream.unsent() > 0 {
            assert!(!poll_events(&mut poll, &mut stream));
            stream.flush(poll.registry()).unwrap();
        }
        let (got, mut peer) = reader.join().unwrap();
        assert!(got == sent);
        assert!(!stream.waits_to_write, "write readiness is deregistered");
        stream.send(b"more");
        stream.flush(poll.registry()).unwrap();
        peer.read_exact(&mut [0; 4]).unwrap();
    }

    #[test]
    fn dialed_stream_writes_when_ready() {
        let mut poll = Poll::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Socket::dial(listener.local_addr().unwrap()).unwrap();
        let mut stream = Stream::dialled(socket, poll.registry(), Token(0)).unwrap();
        stream.send(b"hello");
        stream.flush(poll.registry()).unwrap();
        assert_eq!(stream.unsent(), 5);
        while stream.unsent() > 0 {
            poll_events(&mut poll, &mut stream);
            stream.flush(poll.registry()).unwrap();
        }
        assert!(!stream.waits_to_write);
        let (mut peer, _) = listener.accept().unwrap();
        peer.read_exact(&mut [0; 5]).unwrap();
    }

    /// Moves data between two streams, reading only after an edge or [`ReadState::More`], until `done` returns `true`.
    fn run(poll: &mut Poll, streams: &mut [Stream; 2], mut done: impl FnMut(&mut [Stream; 2]) -> bool) {
        let mut events = Events::with_capacity(8);
        let mut unread = [false; 2];
        while !done(streams) || unread != [false; 2] {
            for stream in streams.iter_mut() {
                stream.flush(poll.registry()).unwrap();
            }
            let is_idle = unread == [false; 2];
            poll.poll(&mut events, Some(if is_idle { LIMIT } else { Duration::ZERO })).unwrap();
            assert!(!is_idle || !events.is_empty(), "data is stranded");
            for event in &events {
                streams[event.token().0].event(event);
                unread[event.token().0] |= event.is_readable();
            }
            for (stream, unread) in streams.iter_mut().zip(&mut unread).filter(|(_, unread)| **unread) {
                let state = stream.fill(&mut [0; 5000], 100_000);
                assert_ne!(state, ReadState::End, "{:?}", stream.take_error());
                *unread = state == ReadState::More;
            }
        }
    }

    #[test]
    fn tls_streams_exchange_data_and_continue_in_plaintext() {
        let mut poll = Poll::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let caller = Socket::dial(address).unwrap();
        let acceptor = Socket::accepted(listener.accept().unwrap().0);
        acceptor.set_nonblocking(true).unwrap();
        caller.start_tls(&unverified_client_config(), address, ALPN_FRAMES).unwrap();
        acceptor.accept_tls(&NodeTls::in_memory().server_config()).unwrap();
        let mut streams = [
            Stream::dialled(caller, poll.registry(), Token(0)).unwrap(),
            Stream::connected(acceptor, poll.registry(), Token(1)).unwrap(),
        ];
        // 2026 bytes make a record that exactly fills the socket's small buffer.
        for length in [5, 2026, 2027, 5000, 16_384, 12_000_000] {
            let sent: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
            streams[0].send(&sent);
            run(&mut poll, &mut streams, |streams| streams[1].input().len() == length);
            assert!(streams[1].input.split() == sent && streams[1].socket().is_encrypted());
        }
        streams[1].send(b"welcome");
        streams[1].continue_in_plaintext();
        streams[1].send(b"MNG1");
        run(&mut poll, &mut streams, |[caller, _]| {
            if caller.input() == b"welcome" {
                caller.continue_in_plaintext();
            }
            caller.input() == b"welcomeMNG1"
        });
        streams[0].send(b"bare");
        run(&mut poll, &mut streams, |streams| streams[1].input() == b"bare");
        assert!(streams.iter().all(|stream| !stream.socket().is_encrypted()));
    }
}
