//! Receives the payload of a change.
//!
//! A disk has a fixed budget of write buffers. A few clients on slow links would hold all of them while their payloads
//! arrive, and the server would seem hung to everybody else. A slow payload therefore continues in memory of its own,
//! which is bounded by one payload per connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_env::{Buffer, BufferPool};
use mooseng_protocol::status::TransportError;
use mooseng_protocol::transport::FrameReader;

/// How long a payload may hold a buffer while it arrives.
const SLOW_AFTER: Duration = Duration::from_millis(250);

/// Returns the payload of the last frame in a buffer of the pool. It waits for as long as the connection lasts.
pub(super) fn receive(reader: &mut FrameReader, buffers: &Arc<BufferPool>) -> Result<Buffer, TransportError> {
    let length = reader.payload_left();
    let mut buffer = buffers.take(length);
    if reader.buffered().len() >= length {
        reader.read_payload(&mut buffer)?;
        return Ok(buffer);
    }
    let filled = receive_briefly(reader, &mut buffer)?;
    if filled == buffer.len() {
        return Ok(buffer);
    }
    let mut own = vec![0; buffer.len()];
    own[..filled].copy_from_slice(&buffer[..filled]);
    drop(buffer);
    reader.read_payload(&mut own[filled..])?;
    let mut buffer = buffers.take(length);
    buffer.copy_from_slice(&own);
    Ok(buffer)
}

/// Receives into `buffer` for about [`SLOW_AFTER`], and returns the number of bytes.
fn receive_briefly(reader: &mut FrameReader, buffer: &mut [u8]) -> Result<usize, TransportError> {
    let begun = Instant::now();
    let mut filled = 0;
    reader.set_timeout(Some(SLOW_AFTER))?;
    while filled < buffer.len() && begun.elapsed() < SLOW_AFTER {
        match reader.read_some_payload(&mut buffer[filled..]) {
            Ok(more) => filled += more,
            Err(TransportError::TimedOut { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    reader.set_timeout(None)?;
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use mooseng_protocol::frame::{self, Header};
    use mooseng_protocol::transport::{FrameStream, Socket};

    use super::*;

    #[test]
    fn slow_payload_leaves_the_buffer_to_others() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut stream = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
        let payload: Vec<u8> = (0..1 << 20).map(|at| (at % 251) as u8).collect();
        sender.write_all(&frame::encode(Header::default(), &[], payload.len()).unwrap()).unwrap();
        stream.reader().receive().unwrap();
        // The smallest budget holds one such buffer.
        let buffers = BufferPool::new(0);
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| receive(stream.reader(), &buffers).unwrap());
            // More than the kernel takes for a reader that has not begun.
            rustix::net::sockopt::set_socket_send_buffer_size(&sender, 4096).unwrap();
            sender.write_all(&payload[..1_000_000]).unwrap();
            drop(buffers.take(payload.len()));
            sender.write_all(&payload[1_000_000..]).unwrap();
            assert!(*receiver.join().unwrap() == *payload);
        });
    }
}
