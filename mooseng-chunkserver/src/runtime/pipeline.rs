//! The connections of a fetch. A fetch asks for one piece at a time, which would cost a round trip and a wait for the
//! source's disk each. The following pieces are therefore requested ahead, and deliveries to a distant server are not
//! awaited.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_env::{Buffer, BufferPool};
use mooseng_protocol::frame::{FLAG_ERROR, Frame};
use mooseng_protocol::pb;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::FrameStream;
use prost::Message;

/// How long a request may make no progress.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Pieces requested ahead from a distant server before the length of the source's copy is known.
const FIRST_AHEAD: usize = 16;
/// Deliveries to a distant server that may await their replies.
const DELIVERIES_AHEAD: usize = 64;

/// A reply from a source.
pub(super) struct Piece {
    pub(super) reply: pb::ReadChunkReply,
    pub(super) bytes: Buffer,
    /// The time from its first byte to its last; `None` if it arrived before an earlier piece.
    pub(super) receive_time: Option<Duration>,
}

/// A requested piece.
#[derive(Debug)]
struct Slot {
    id: u64,
    request: pb::ReadChunkRequest,
    /// The reply and its payload, if they arrived before those of an earlier piece.
    early: Option<(Frame, Vec<u8>)>,
}

/// A connection to a source or a delivery target.
#[derive(Debug)]
pub(super) struct Pipeline {
    stream: FrameStream,
    /// Whether a round trip to the server is long.
    pub(super) is_distant: bool,
    slots: VecDeque<Slot>,
    /// The length of the copy that is read, once known.
    copy_length: Option<u32>,
    /// The ids of the deliveries without a reply.
    delivering: Vec<u64>,
}

impl Pipeline {
    pub(super) fn new(stream: FrameStream, is_distant: bool) -> Self {
        Self { stream, is_distant, slots: VecDeque::new(), copy_length: None, delivering: Vec::new() }
    }

    /// Requests a piece and up to `ahead_bytes` after it, except those that are requested already.
    pub(super) fn request(
        &mut self,
        request: &pb::ReadChunkRequest,
        ahead_bytes: usize,
    ) -> Result<(), CallError> {
        let mut pieces = ahead_bytes.checked_div(request.length as usize).unwrap_or(0);
        if self.copy_length.is_none() {
            pieces = pieces.min(if self.is_distant { FIRST_AHEAD } else { 0 });
        }
        let end = self.copy_length.unwrap_or(mooseng_types::CHUNK_SIZE as u32);
        let offsets = (request.offset..end).step_by(request.length.max(1) as usize).skip(1).take(pieces);
        self.request_before(request, offsets.map(|offset| pb::ReadChunkRequest { offset, ..request.clone() }))
    }

    /// Requests a piece and the `following` ones, except those that are requested already.
    pub(super) fn request_before(
        &mut self,
        request: &pb::ReadChunkRequest,
        following: impl IntoIterator<Item = pb::ReadChunkRequest>,
    ) -> Result<(), CallError> {
        // The slots stay as far as they match the wanted requests. From the first difference on, they are replaced.
        for (at, request) in std::iter::once(request.clone()).chain(following).enumerate() {
            if self.slots.get(at).is_none_or(|slot| slot.request != request) {
                // Replies to the abandoned requests are skipped when they arrive.
                self.slots.truncate(at);
                let id = self.stream.send(&request, &[], CALL_TIMEOUT)?;
                self.slots.push_back(Slot { id, request, early: None });
            }
        }
        Ok(())
    }

    /// Returns the first requested piece.
    pub(super) fn read(&mut self, buffers: &Arc<BufferPool>) -> Result<Piece, CallError> {
        let piece = self.next_piece(buffers)?;
        self.copy_length = Some(piece.reply.copy_length);
        Ok(piece)
    }

    /// Whether pieces are requested and not yet read.
    pub(super) fn has_requests(&self) -> bool {
        !self.slots.is_empty()
    }

    /// Waits for the first requested piece. The source's disk threads may reply out of order.
    fn next_piece(&mut self, buffers: &Arc<BufferPool>) -> Result<Piece, CallError> {
        let first = self.slots.pop_front();
        let id = first.as_ref().map(|slot| slot.id);
        if let Some((frame, payload)) = first.and_then(|slot| slot.early) {
            let mut bytes = buffers.take(payload.len());
            let length = bytes.len();
            bytes.copy_from_slice(&payload[..length]);
            return Ok(Piece { reply: self.decode(frame)?, bytes, receive_time: None });
        }
        loop {
            let frame = self.receive()?;
            if Some(frame.header.request) == id {
                let reply = self.decode(frame)?;
                let mut bytes = buffers.take(self.stream.reader().payload_left());
                let begun = Instant::now();
                self.stream.reader().read_payload(&mut bytes)?;
                return Ok(Piece { reply, bytes, receive_time: Some(begun.elapsed()) });
            }
            // A later piece has arrived early. Its memory is not from the pool: waiting for a buffer while holding
            // others could block the disk's writes for good.
            if let Some(slot) = self.slots.iter_mut().find(|slot| slot.id == frame.header.request) {
                let mut payload = vec![0; frame.payload_length];
                self.stream.reader().read_payload(&mut payload)?;
                slot.early = Some((frame, payload));
            }
        }
    }

    /// Sends a piece of a shard. An error may concern an earlier piece; after the last piece none is outstanding.
    pub(super) fn deliver(
        &mut self,
        request: &pb::DeliverPartRequest,
        bytes: &[u8],
    ) -> Result<(), CallError> {
        self.delivering.push(self.stream.send(request, &[IoSlice::new(bytes)], CALL_TIMEOUT)?);
        let ahead = if self.is_distant && !request.last { DELIVERIES_AHEAD } else { 0 };
        while self.delivering.len() > ahead {
            let frame = self.receive()?;
            if let Some(at) = self.delivering.iter().position(|id| *id == frame.header.request) {
                self.delivering.swap_remove(at);
                self.decode::<pb::Empty>(frame)?;
            }
        }
        Ok(())
    }

    /// Forgets the pieces requested ahead, so that another fetch can use the connection.
    pub(super) fn reset(&mut self) {
        self.slots.clear();
        self.copy_length = None;
        self.delivering.clear();
    }

    fn receive(&mut self) -> Result<Frame, TransportError> {
        self.stream.reader().receive_unless_idle(CALL_TIMEOUT)
    }

    /// Decodes a reply, or the error in its place.
    fn decode<M: Message + Default>(&mut self, frame: Frame) -> Result<M, CallError> {
        let malformed = |_| TransportError::Unexpected {
            peer: self.stream.reader().peer().to_owned(),
            what: "body in a reply to a fetch".to_owned(),
        };
        if frame.header.flags & FLAG_ERROR != 0 {
            return Err(CallError::from_reply(pb::ErrorReply::decode(frame.body).map_err(malformed)?));
        }
        Ok(M::decode(frame.body).map_err(malformed)?)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use mooseng_protocol::frame::{FLAG_REPLY, Header};
    use mooseng_protocol::transport::Socket;

    use super::*;

    #[test]
    fn pieces_are_requested_ahead_and_returned_in_order() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = |socket| FrameStream::new(Socket::accepted(socket)).unwrap();
        let mut pipeline =
            Pipeline::new(stream(TcpStream::connect(listener.local_addr().unwrap()).unwrap()), true);
        let mut source = stream(listener.accept().unwrap().0);
        source.reader().set_timeout(Some(CALL_TIMEOUT)).unwrap();
        let buffers = BufferPool::new(1 << 20);
        let mut read = |offset, verify| {
            let request = pb::ReadChunkRequest { offset, length: 10, verify, ..Default::default() };
            pipeline.request(&request, if verify { 0 } else { 30 })?;
            pipeline.read(&buffers).map(|piece| piece.bytes.to_vec())
        };
        // The source answers only once it has four requests, the last first. The third fails.
        let mut answer = |count| {
            let frames: Vec<Frame> = (0..count).map(|_| source.reader().receive().unwrap()).collect();
            for frame in frames.into_iter().rev() {
                let pb::ReadChunkRequest { offset, verify, .. } = Message::decode(frame.body).unwrap();
                let header = |flags| Header { flags: FLAG_REPLY | flags, ..frame.header };
                let reply = pb::ReadChunkReply { offset, copy_length: 40, ..Default::default() };
                let bytes = [offset as u8 + u8::from(verify); 10];
                let busy = CallError::Unavailable { message: "busy".into() }.to_reply();
                match (offset, verify) {
                    (20, false) => source.writer().send(header(FLAG_ERROR), &busy, &[]).unwrap(),
                    _ => source.writer().send(header(0), &reply, &[IoSlice::new(&bytes)]).unwrap(),
                }
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| [4, 1].map(&mut answer));
            assert_eq!(read(0, false).unwrap(), [0; 10]);
            assert_eq!(read(10, false).unwrap(), [10; 10]);
            assert!(matches!(read(20, false), Err(CallError::Unavailable { .. })));
            assert_eq!(read(20, true).unwrap(), [21; 10]);
        });
    }
}
