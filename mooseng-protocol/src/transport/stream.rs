//! A connection used by one caller at a time, with no intermediate thread.

use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, FormatVersions};

use super::{FrameReader, FrameWriter, Socket};
use crate::frame::{FLAG_ERROR, FLAG_ONE_WAY, FLAG_PUSH, FLAG_REPLY, Frame, Header};
use crate::pb;
use crate::rpc::Rpc;
use crate::status::{CallError, TransportError};

/// A peer that takes no bytes for this long is dead.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Both halves of a connection.
#[derive(Debug)]
pub struct FrameStream {
    reader: FrameReader,
    writer: FrameWriter,
    next_request: u64,
}

impl FrameStream {
    /// Takes over a connected socket; nothing is sent.
    pub fn new(socket: impl Into<Arc<Socket>>) -> std::io::Result<Self> {
        let socket = socket.into();
        socket.set_nodelay()?;
        socket.keep_alive()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        let peer: Arc<str> = socket.peer_address()?.to_string().into();
        Ok(Self {
            reader: FrameReader::new(Arc::clone(&socket), Arc::clone(&peer)),
            writer: FrameWriter::new(socket, peer),
            next_request: 1,
        })
    }

    /// Sends `request` and waits for its reply, until no data has moved for `timeout`. Read any reply payload next,
    /// with [`FrameReader::read_payload`] on [`FrameStream::reader`]. The stream is unusable after a transport error.
    pub fn call<R: Rpc>(
        &mut self,
        request: &R,
        payload: &[IoSlice<'_>],
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        let id = self.send(request, payload, timeout)?;
        self.receive_reply::<R>(id, timeout)
    }

    /// Sends `request` without waiting. Pass the returned id to [`FrameStream::receive_reply`].
    pub fn send<R: Rpc>(
        &mut self,
        request: &R,
        payload: &[IoSlice<'_>],
        deadline: Duration,
    ) -> Result<u64, TransportError> {
        let id = self.next_request;
        self.next_request += 1;
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        self.writer.send(Header { kind: R::KIND, flags: 0, request: id, deadline_ms }, request, payload)?;
        Ok(id)
    }

    /// Like [`FrameStream::send`], for a slow peer. After each write timeout without progress, `keep_trying` decides
    /// whether to continue. It is also called after a timeout with progress, but cannot end the write then. An abandoned
    /// request is reported as timed out.
    pub fn send_while<R: Rpc>(
        &mut self,
        request: &R,
        payload: &[IoSlice<'_>],
        keep_trying: &mut dyn FnMut() -> bool,
    ) -> Result<u64, TransportError> {
        let id = self.next_request;
        self.next_request += 1;
        let header = Header { kind: R::KIND, flags: 0, request: id, deadline_ms: 0 };
        self.writer.send_head(header, request, payload.iter().map(|slice| slice.len()).sum())?;
        match self.writer.flush_with(payload, keep_trying) {
            Err(TransportError::Io { source, peer, .. })
                if source.kind() == std::io::ErrorKind::WouldBlock =>
            {
                Err(TransportError::TimedOut { peer, deadline_ms: 0 })
            }
            sent => sent.map(|()| id),
        }
    }

    /// Sends `request` without expecting a reply.
    pub fn send_one_way<R: Rpc>(&mut self, request: &R) -> Result<(), TransportError> {
        self.writer.send(Header { kind: R::KIND, flags: FLAG_ONE_WAY, ..Header::default() }, request, &[])
    }

    /// Waits for the reply to request `id`, which must be the next one to come.
    pub fn receive_reply<R: Rpc>(&mut self, id: u64, timeout: Duration) -> Result<R::Reply, CallError> {
        let mut frame = self.reader.receive_unless_idle(timeout)?;
        // A server reports progress while it passes the request on over a slow link.
        while frame.header.flags == FLAG_PUSH && frame.header.request == id {
            frame = self.reader.receive_unless_idle(timeout)?;
        }
        if frame.header.flags & FLAG_REPLY == 0 || frame.header.request != id {
            let what = format!("frame of kind {:#x} instead of a reply to {}", frame.header.kind, R::NAME);
            return Err(TransportError::Unexpected { peer: self.reader.peer().to_owned(), what }.into());
        }
        decode_reply::<R>(&frame, self.reader.peer())
    }

    /// Returns the socket, for polling.
    #[must_use]
    pub fn socket(&self) -> &Socket {
        self.writer.socket()
    }

    /// The receiving half.
    pub fn reader(&mut self) -> &mut FrameReader {
        &mut self.reader
    }

    /// The sending half.
    pub fn writer(&mut self) -> &mut FrameWriter {
        &mut self.writer
    }

    /// Splits the stream for use by two threads.
    #[must_use]
    pub fn split(self) -> (FrameReader, FrameWriter) {
        (self.reader, self.writer)
    }
}

/// Reads a reply's body, or the error in its place.
pub(super) fn decode_reply<R: Rpc>(frame: &Frame, peer: &str) -> Result<R::Reply, CallError> {
    let bad = |_| TransportError::Unexpected {
        peer: peer.to_owned(),
        what: format!("body in a reply to {}", R::NAME),
    };
    if frame.header.flags & FLAG_ERROR != 0 {
        let reply = pb::ErrorReply::decode(frame.body.clone()).map_err(bad)?;
        return Err(CallError::from_reply(reply));
    }
    Ok(R::Reply::decode(frame.body.clone()).map_err(bad)?)
}

/// Checks that an authenticated caller is compatible; an error closes the connection. An all-zero cluster id, from a
/// node that does not know its cluster yet, is accepted.
pub fn greet(hello: &pb::Hello, local: &pb::HelloReply) -> Result<(), CallError> {
    let unknown = hello.cluster_id.iter().all(|byte| *byte == 0);
    if !unknown && hello.cluster_id != local.cluster_id {
        let message = format!(
            "{} belongs to another cluster: correct cluster_id, or point it at its own masters",
            hello.name
        );
        return Err(CallError::Rejected { message });
    }
    check_format_versions(hello, local)
}

/// Rejects a node if either side may write formats that the other cannot read.
fn check_format_versions(hello: &pb::Hello, local: &pb::HelloReply) -> Result<(), CallError> {
    let reject = |message| Err(CallError::Rejected { message });
    let name = &hello.name;
    let local_versions =
        FormatVersions::from_wire(local.level_lowest, local.level_highest).unwrap_or(SUPPORTED);
    let Some(remote) = FormatVersions::from_wire(hello.level_lowest, hello.level_highest) else {
        let lowest = hello.level_lowest;
        let highest = hello.level_highest;
        return reject(format!("{name} reports an invalid range of format versions, {lowest} to {highest}"));
    };
    if !remote.overlap(local_versions) {
        let older = if remote.highest() < local_versions.lowest() { name } else { &local.name };
        return reject(format!(
            "{name} supports {remote}, {} supports {local_versions}: upgrade {older}",
            local.name
        ));
    }
    // `level` is the cluster's format version, or 0 if this node does not know it.
    let cluster_version =
        u16::try_from(local.level).map(FormatVersion::from_raw).ok().filter(|version| version.raw() > 0);
    match cluster_version {
        Some(cluster_version) if cluster_version > remote.highest() => reject(format!(
            "the cluster has format version {cluster_version}, and {name} supports {remote}: upgrade {name}"
        )),
        Some(cluster_version) if cluster_version < remote.lowest() => reject(format!(
            "the cluster has format version {cluster_version}, and {name} supports {remote}: raise the cluster first with `mooseng cluster upgrade`"
        )),
        _ => Ok(()),
    }
}
