//! Sends file data from the page cache directly to a socket, or copies it through memory if the socket does not support
//! that, as with TLS. The copy uses `pread(2)`: a disk error in a mapping would raise `SIGBUS` inside the cipher.

use std::io::{self, Write as _};

use mooseng_env::DiskFile;
use mooseng_protocol::transport::Socket;
use rustix::io::Errno;

/// Bytes that are copied at once. They stay in the processor's cache until they are encrypted.
pub(crate) const COPIED_MAX: usize = 256 << 10;

/// Which side failed. Either way the number of bytes sent is unknown, so the connection is unusable.
#[derive(Debug)]
pub(crate) enum SendError {
    /// The file read failed; `UnexpectedEof` if it is too short.
    File(io::Error),
    /// The send failed; `TimedOut` if the send timeout expired.
    Socket(io::Error),
}

/// Sends `length` bytes of `file`, from `offset` on.
pub(crate) fn send_file(
    socket: &Socket,
    file: &dyn DiskFile,
    offset: u64,
    length: usize,
) -> Result<(), SendError> {
    let mut sent = 0;
    while sent < length {
        let at = offset + sent as u64;
        let rest = length - sent;
        match file.fd().map_or(Ok(None), |fd| socket.send_file(fd, at, rest)) {
            Ok(Some(0)) => return Err(SendError::File(io::ErrorKind::UnexpectedEof.into())),
            Ok(Some(more)) => sent += more,
            // This file or socket does not support zero-copy.
            Ok(None) => return copy(socket, file, at, rest),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if is_of_socket(&error) => return Err(socket_error(error)),
            Err(error) => return Err(SendError::File(error)),
        }
    }
    Ok(())
}

fn copy(socket: &Socket, file: &dyn DiskFile, offset: u64, length: usize) -> Result<(), SendError> {
    let mut socket = socket;
    let mut buffer = vec![0; length.min(COPIED_MAX)];
    let mut sent = 0;
    while sent < length {
        buffer.truncate(length - sent);
        file.read_exact_at(&mut buffer, offset + sent as u64).map_err(SendError::File)?;
        socket.write_all(&buffer).map_err(socket_error)?;
        sent += buffer.len();
    }
    Ok(())
}

/// Wraps an error of the socket. An expired send timeout arrives as `WouldBlock`.
fn socket_error(error: io::Error) -> SendError {
    match error.kind() {
        io::ErrorKind::WouldBlock => SendError::Socket(io::ErrorKind::TimedOut.into()),
        _ => SendError::Socket(error),
    }
}

/// Whether a send error comes from the socket or the machine rather than the file.
fn is_of_socket(error: &io::Error) -> bool {
    let of_socket = [
        Errno::AGAIN,
        Errno::PIPE,
        Errno::CONNRESET,
        Errno::CONNABORTED,
        Errno::NOTCONN,
        Errno::TIMEDOUT,
        Errno::HOSTUNREACH,
        Errno::HOSTDOWN,
        Errno::NETUNREACH,
        Errno::NETDOWN,
        Errno::NETRESET,
        Errno::SHUTDOWN,
        Errno::NOBUFS,
        Errno::NOMEM,
    ];
    Errno::from_io_error(error).is_some_and(|error| of_socket.contains(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};
    use std::path::Path;
    use std::sync::Arc;

    use mooseng_env::disk::OpenMode;
    use mooseng_env::{Disk, FsDisk, MemoryDisk};

    /// A receiver, and the socket that leads to it.
    fn pair() -> (TcpStream, Socket) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (receiver, Socket::accepted(listener.accept().unwrap().0))
    }

    fn parts_arrive_and_a_file_that_is_too_short_is_noticed(file: Arc<dyn DiskFile>) {
        let (mut receiver, sender) = pair();
        let bytes: Vec<u8> = (0..3_000_000u32).map(|i| (i % 251) as u8).collect();
        file.write_all_at(&bytes, 0).unwrap();
        let thread = std::thread::spawn(move || {
            send_file(&sender, &*file, 1_000, 2_000_000).unwrap();
            send_file(&sender, &*file, 2_999_999, 2).unwrap_err()
        });
        let mut got = vec![0; 2_000_000];
        receiver.read_exact(&mut got).unwrap();
        assert!(got == bytes[1_000..2_001_000]);
        let short = thread.join().unwrap();
        assert!(matches!(&short, SendError::File(error) if error.kind() == io::ErrorKind::UnexpectedEof));
    }

    #[test]
    fn sendfile_sends_range_and_detects_short_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = FsDisk.open(&dir.path().join("file"), OpenMode::CreateNew).unwrap();
        parts_arrive_and_a_file_that_is_too_short_is_noticed(file);
    }

    #[test]
    fn fallback_copy_sends_same_bytes() {
        let file = MemoryDisk::new(16 << 20).open(Path::new("/file"), OpenMode::CreateNew).unwrap();
        assert!(file.fd().is_none());
        parts_arrive_and_a_file_that_is_too_short_is_noticed(file);
    }

    #[test]
    fn closed_receiver_is_socket_error() {
        let dir = tempfile::tempdir().unwrap();
        let memory = MemoryDisk::new(16 << 20).open(Path::new("/file"), OpenMode::CreateNew).unwrap();
        for file in [FsDisk.open(&dir.path().join("file"), OpenMode::CreateNew).unwrap(), memory] {
            file.set_len(8 << 20).unwrap();
            let (receiver, sender) = pair();
            drop(receiver);
            let gone = (0..2).find_map(|_| send_file(&sender, &*file, 0, 8 << 20).err());
            assert!(matches!(gone, Some(SendError::Socket(_))), "{gone:?}");
        }
    }
}
