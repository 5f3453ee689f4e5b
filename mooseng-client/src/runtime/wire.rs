//! Synchronous request and reply on a connection held by one caller.

use std::io::IoSlice;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::{Clock, Entropy, waits};
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Frame};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::Outcome;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameReader, FrameStream};
use mooseng_types::{CellId, ClusterId, Consistency, FormatVersions};
use prost::Message as _;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::cell_link::CellLink;
use super::credentials::Credentials;
use super::failure::Failure;
use super::metrics::RpcMetrics;
use super::throttle::Throttle;
use super::trace::{Link, Trace};
use crate::common::config::ClientOptions;
use crate::common::ledger::Ledger;

/// The identity that this client presents to its peers.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) name: String,
    /// Empty if the client has no region.
    pub(crate) region: String,
    pub(crate) consistency: Consistency,
    /// All zeros to accept the masters' cluster id.
    pub(crate) cluster: ClusterId,
    pub(crate) format_versions: FormatVersions,
    pub(crate) credentials: Arc<Credentials>,
    /// Identifies this client's sessions. Sent only to masters.
    pub(crate) client_id: [u8; 16],
    /// The cell to which its connections to masters are bound.
    pub(crate) cell: Arc<CellLink>,
    pub(crate) failure: Arc<Failure>,
    pub(crate) ledger: Ledger,
    /// What keep-alives report about a mount's machine.
    pub(crate) hazards: Arc<super::hazards::Hazards>,
    pub(crate) throttle: Arc<Throttle>,
}

impl Identity {
    /// Builds the identity from the configuration.
    pub(crate) fn of(
        options: &ClientOptions,
        credentials: Arc<Credentials>,
        entropy: &dyn Entropy,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let config = &options.config;
        let mut client_id = [0; 16];
        entropy.fill(&mut client_id);
        Self {
            name: config.name.clone(),
            region: options.region.clone(),
            consistency: options.consistency,
            cluster: config.cluster(),
            format_versions: config.format_versions(),
            credentials,
            client_id,
            cell: CellLink::new(CellId::ROOT),
            failure: Arc::default(),
            ledger: Ledger::default(),
            hazards: Arc::default(),
            throttle: Throttle::new(clock),
        }
    }

    /// Returns the handshake identity for a chunkserver.
    pub(crate) fn caller(&self) -> Caller {
        self.credentials.caller(self.hello()).to(Role::Chunkserver)
    }

    fn hello(&self) -> pb::Hello {
        let hello = pb::Hello::new(pb::Role::Client, &self.name, Some(self.cluster), self.format_versions);
        pb::Hello { region: self.region.clone(), ..hello }
    }

    /// Returns the handshake identity for a master. `session` is 0 on connections that want no pushes; `epoch` is the
    /// highest known epoch of the master group, or 0 where it is not needed.
    pub(crate) fn caller_of_masters(&self, session: u64, epoch: u64) -> Caller {
        let client_id = self.client_id.to_vec().into();
        let wants_index = self.consistency != Consistency::Strong;
        let hello = pb::Hello {
            epoch,
            node_id: session,
            client_id,
            wants_index,
            version: mooseng_env::version::text().into(),
            cell: self.cell.id.raw().into(),
            ..self.hello()
        };
        self.credentials.caller(hello).to(Role::Master).enrolling("")
    }
}

/// Sends `request` and waits for the reply. After every `slice` without data, `keep_waiting` decides whether to
/// continue; partial input is kept. Pushes are skipped, because the control connection receives them too.
pub(crate) fn call<R: Rpc>(
    metrics: &RpcMetrics,
    stream: &mut FrameStream,
    request: &R,
    slice: Duration,
    keep_waiting: impl FnMut() -> bool,
) -> Result<R::Reply, CallError> {
    call_inspecting(metrics, stream, request, slice, keep_waiting, drop)
}

/// Like `call`, and passes the body of a reply or a refusal to `inspect`.
pub(crate) fn call_inspecting<R: Rpc>(
    metrics: &RpcMetrics,
    stream: &mut FrameStream,
    request: &R,
    slice: Duration,
    keep_waiting: impl FnMut() -> bool,
    inspect: impl FnOnce(Bytes),
) -> Result<R::Reply, CallError> {
    Sent::send(metrics, stream, request, &[])?.receive::<R>(stream, slice, keep_waiting, inspect)
}

/// Like `call`, for a server that may also be slow to receive the request. `keep_waiting` is called after each write
/// timeout, and after each `slice` without input.
pub(crate) fn call_while<R: Rpc>(
    metrics: &RpcMetrics,
    stream: &mut FrameStream,
    server: &str,
    request: &R,
    payload: &[IoSlice<'_>],
    slice: Duration,
    mut keep_waiting: impl FnMut() -> bool,
) -> Result<R::Reply, CallError> {
    let sent = Sent::send_while(metrics, stream, server, request, payload, &mut keep_waiting)?;
    sent.receive::<R>(stream, slice, keep_waiting, drop)
}

/// A request awaiting its reply.
pub(crate) struct Sent<'a> {
    metrics: &'a RpcMetrics,
    id: u64,
    trace: Trace,
}

impl<'a> Sent<'a> {
    /// Sends a request without waiting.
    pub(crate) fn send<R: Rpc>(
        metrics: &'a RpcMetrics,
        stream: &mut FrameStream,
        request: &R,
        payload: &[IoSlice<'_>],
    ) -> Result<Self, CallError> {
        Self::begin::<R>(metrics, stream, payload, |stream, _| stream.send(request, payload, Duration::ZERO))
    }

    /// Sends a request to a server that may be slow to receive it. `keep_waiting` is called after each write timeout.
    pub(crate) fn send_while<R: Rpc>(
        metrics: &'a RpcMetrics,
        stream: &mut FrameStream,
        server: &str,
        request: &R,
        payload: &[IoSlice<'_>],
        mut keep_waiting: impl FnMut() -> bool,
    ) -> Result<Self, CallError> {
        waits::begin();
        Self::begin::<R>(metrics, stream, payload, |stream, trace| {
            stream.send_while(request, payload, &mut || {
                metrics.waiting(trace, Link::to(server));
                keep_waiting()
            })
        })
    }

    fn begin<R: Rpc>(
        metrics: &'a RpcMetrics,
        stream: &mut FrameStream,
        payload: &[IoSlice<'_>],
        send: impl FnOnce(&mut FrameStream, &mut Trace) -> Result<u64, TransportError>,
    ) -> Result<Self, CallError> {
        let mut trace = metrics.enter::<R>(Link::of(stream));
        match send(stream, &mut trace).map_err(CallError::from) {
            Ok(id) => {
                trace.sent(id, Link::of(stream));
                if !payload.is_empty() {
                    metrics.moved().sent(payload.iter().map(|part| part.len()).sum());
                }
                Ok(Self { metrics, id, trace })
            }
            Err(error) => {
                metrics.leave(trace, Link::of(stream), Outcome::of_error(&error));
                Err(error)
            }
        }
    }

    /// Waits for the reply, as [`call_inspecting`] does.
    pub(crate) fn receive<R: Rpc>(
        mut self,
        stream: &mut FrameStream,
        slice: Duration,
        keep_waiting: impl FnMut() -> bool,
        inspect: impl FnOnce(Bytes),
    ) -> Result<R::Reply, CallError> {
        let result = self.wait_for_frame::<R>(stream, slice, keep_waiting).and_then(|frame| {
            let result = decode_reply::<R>(stream, &frame);
            if matches!(result, Ok(_) | Err(CallError::Refused(_))) {
                inspect(frame.body);
            }
            result
        });
        self.metrics.leave(self.trace, Link::of(stream), Outcome::of(&result));
        result
    }

    fn wait_for_frame<R: Rpc>(
        &mut self,
        stream: &mut FrameStream,
        slice: Duration,
        mut keep_waiting: impl FnMut() -> bool,
    ) -> Result<Frame, CallError> {
        stream.reader().set_timeout(Some(slice))?;
        if stream.reader().has_buffered() {
            waits::begin();
        } else {
            waits::begin_reading(stream.socket().as_fd());
        }
        loop {
            match receive_frame::<R>(stream, self.id, FrameReader::receive) {
                Err(CallError::Transport(TransportError::TimedOut { .. })) if keep_waiting() => {
                    self.metrics.waiting(&mut self.trace, Link::of(stream));
                }
                result => return result,
            }
        }
    }
}

/// Returns the reply to request `id` if it arrives within the stream's timeout; otherwise the call can be repeated.
/// Skips pushes and late replies to abandoned requests.
pub(crate) fn receive_reply<R: Rpc>(stream: &mut FrameStream, id: u64) -> Result<R::Reply, CallError> {
    let frame = receive_frame::<R>(stream, id, FrameReader::receive)?;
    decode_reply::<R>(stream, &frame)
}

/// Like [`receive_reply`], but times out after `slice` even while the reply is arriving.
pub(crate) fn receive_reply_within<R: Rpc>(
    stream: &mut FrameStream,
    id: u64,
    slice: Duration,
) -> Result<R::Reply, CallError> {
    let frame = receive_frame::<R>(stream, id, |reader| reader.receive_within(slice))?;
    decode_reply::<R>(stream, &frame)
}

fn receive_frame<R: Rpc>(
    stream: &mut FrameStream,
    id: u64,
    mut receive: impl FnMut(&mut FrameReader) -> Result<Frame, TransportError>,
) -> Result<Frame, CallError> {
    loop {
        let frame = receive(stream.reader())?;
        match frame.header.request {
            // A push, and a late reply to an abandoned request, are skipped.
            _ if frame.header.flags & FLAG_REPLY == 0 => {}
            request if request < id => {}
            request if request == id => return Ok(frame),
            _ => return Err(unexpected(stream, format!("reply to a request other than {}", R::NAME))),
        }
    }
}

fn decode_reply<R: Rpc>(stream: &mut FrameStream, frame: &Frame) -> Result<R::Reply, CallError> {
    let bad = |stream: &mut FrameStream| unexpected(stream, format!("body in a reply to {}", R::NAME));
    if frame.header.flags & FLAG_ERROR != 0 {
        let reply = pb::ErrorReply::decode(frame.body.clone()).map_err(|_| bad(stream))?;
        return Err(CallError::from_reply(reply));
    }
    R::Reply::decode(frame.body.clone()).map_err(|_| bad(stream))
}

/// Whether the peer has closed an idle connection. A request that is lost on such a connection would be in doubt.
pub(crate) fn is_closed(stream: &FrameStream) -> bool {
    // Input is no sign of it: a push or a late reply may be waiting.
    let mut polled = [PollFd::from_borrowed_fd(stream.socket().as_fd(), PollFlags::RDHUP)];
    poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Returns the error for a protocol violation by the peer.
pub(crate) fn unexpected(stream: &mut FrameStream, what: String) -> CallError {
    TransportError::Unexpected { peer: stream.reader().peer().to_owned(), what }.into()
}
