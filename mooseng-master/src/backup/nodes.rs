//! The blocking calls of backups to masters and chunkservers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::CellId;
use parking_lot::Mutex;

/// The time for one reply, which carries up to a page.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CANCEL_POLL: Duration = Duration::from_millis(100);
/// The connections that are kept for further calls: one to a master, and one for each copy.
const IDLE_MAX: usize = 16;

/// The receiver of a call.
#[derive(Clone, Copy, Debug)]
pub enum Node<'a> {
    /// The master at this address, for a cell.
    Master(&'a str, CellId),
    /// The chunkserver at this address.
    Server(&'a str),
}

/// A way to call nodes. All requests of backups may be repeated.
pub trait Nodes: Sync {
    /// Sends a request, and waits for its reply.
    fn request<R: Rpc>(&self, node: Node<'_>, request: &R) -> Result<R::Reply, CallError>;
}

/// Calls nodes over connections that it reuses.
#[derive(Debug)]
pub struct Dialer {
    /// Tried in order, until a node accepts one.
    callers: Vec<Caller>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    idle: BTreeMap<(String, CellId), FrameStream>,
    /// The sockets of all connections, idle or in use, so that `cancel` can shut them down.
    sockets: Vec<Weak<Socket>>,
    is_cancelled: bool,
}

impl Dialer {
    /// Creates a dialer that authenticates as the first of `callers` that a node accepts.
    #[must_use]
    pub fn new(callers: Vec<Caller>) -> Self {
        Self { callers, state: Mutex::default() }
    }

    /// Fails all running and later calls.
    pub(crate) fn cancel(&self) {
        let mut state = self.state.lock();
        state.is_cancelled = true;
        for socket in state.sockets.iter().filter_map(Weak::upgrade) {
            drop(socket.shutdown(std::net::Shutdown::Both));
        }
    }

    fn connect(&self, role: Role, address: &str, cell: CellId) -> Result<FrameStream, CallError> {
        let cancelled = || CallError::Rejected { message: "the backup was cancelled".into() };
        let is_wanted = || !self.state.lock().is_cancelled;
        let mut opened = Err(cancelled());
        for caller in self.callers.iter().take_while(|_| is_wanted()) {
            let caller =
                caller.with_hello(pb::Hello { cell: cell.raw().into(), ..caller.hello.clone() }).to(role);
            opened = FrameStream::connect_while(address, &caller, CONNECT_TIMEOUT, CANCEL_POLL, &mut {
                is_wanted
            });
            // Only a rejection is a reason to try the next caller's credentials.
            if !matches!(opened, Err(CallError::Rejected { .. })) {
                break;
            }
        }
        let (mut stream, _) = opened?;
        let mut state = self.state.lock();
        state.sockets.retain(|socket| socket.strong_count() > 0);
        state.sockets.push(Arc::downgrade(stream.writer().socket()));
        // A `cancel` during the connection attempt has not seen this socket.
        if state.is_cancelled { Err(cancelled()) } else { Ok(stream) }
    }
}

impl Nodes for Dialer {
    fn request<R: Rpc>(&self, node: Node<'_>, request: &R) -> Result<R::Reply, CallError> {
        let (role, address, cell) = match node {
            Node::Master(address, cell) => (Role::Master, address, cell),
            Node::Server(address) => (Role::Chunkserver, address, CellId::ROOT),
        };
        let key = (address.to_owned(), cell);
        let call = |mut stream: FrameStream| {
            let reply = stream.call(request, &[], REPLY_TIMEOUT)?;
            let idle = &mut self.state.lock().idle;
            if idle.len() == IDLE_MAX {
                idle.clear();
            }
            idle.insert(key.clone(), stream);
            Ok(reply)
        };
        let idle = self.state.lock().idle.remove(&key);
        match idle.map(call) {
            // The node may have closed the idle connection.
            None | Some(Err(CallError::Transport(_))) => call(self.connect(role, address, cell)?),
            Some(reply) => reply,
        }
    }
}

/// Describes a failed call, with the node's address.
pub(super) fn describe(address: &str, error: CallError) -> String {
    match error {
        CallError::Rejected { message } | CallError::Denied { message, .. } => {
            format!("{address}: {message}")
        }
        CallError::Transport(error) => format!("{:#}", anyhow::Error::new(error)),
        other => format!("{address}: {other}"),
    }
}
