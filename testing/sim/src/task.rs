//! Simulated tasks: clients, and the links from chunkservers to masters. They are plain async code driven by the
//! simulator, which polls a task only when a message arrives for it or its timer expires.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use mooseng_chunkserver::{BytesRead, Request};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::{CallError, TransportError};
use prost::Message as _;

use crate::entropy::Rng;
use crate::invariants::CopyEvent;

/// A request to a chunkserver.
#[derive(Clone, Debug)]
pub(crate) struct ChunkRequest {
    pub(crate) what: Request,
    /// The data of a write or a delivery.
    pub(crate) payload: Bytes,
}

impl ChunkRequest {
    /// Creates a request without a payload.
    pub(crate) fn new(what: Request) -> Self {
        Self { what, payload: Bytes::new() }
    }

    /// Returns a human-readable summary.
    pub(crate) fn brief(&self) -> String {
        match &self.what {
            Request::Write(it) => {
                let (chunk, version, offset, count) = (it.chunk, it.version, it.offset, self.payload.len());
                format!("write c{chunk} v{version} {count} bytes at {offset}, sync {}", it.sync)
            }
            Request::Extents(it) => {
                format!("write c{} v{} {} extents, sync {}", it.chunk, it.version, it.extents.len(), it.sync)
            }
            Request::Packed(it) => {
                format!("write packed {:?}", it.chunks.iter().map(|it| it.chunk).collect::<Vec<_>>())
            }
            Request::Sync(it) => format!("sync c{} v{}", it.chunk, it.version),
            Request::Truncate(it) => format!("truncate c{} v{} to {}", it.chunk, it.version, it.length),
            Request::Deliver(it) => format!("deliver c{} shard {} at {}", it.chunk, it.part, it.offset),
            Request::Read(it) => format!("read c{} v{}", it.chunk, it.version),
        }
    }
}

/// A reply to a task.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The body of a master's reply.
    Master(Bytes),
    /// A chunkserver's reply; bytes only for a read.
    Server(Option<BytesRead>),
}

/// A task's request to the simulator.
#[derive(Debug)]
pub(crate) enum TaskCommand {
    ToMaster {
        call: u64,
        master: u64,
        kind: u16,
        body: Vec<u8>,
    },
    ToServer {
        call: u64,
        address: String,
        request: ChunkRequest,
    },
    HangUp(u64),
    WakeAt(Duration),
    /// A line for the detailed trace of a run.
    Note(String),
    /// A chunkserver's action on copies.
    CopyEvent(CopyEvent),
}

#[derive(Debug)]
struct Mailbox {
    now: Duration,
    rng: Rng,
    /// The configured round-trip time between regions.
    rtt_max: Duration,
    /// Whether the detailed trace is enabled.
    detail: bool,
    next_call: u64,
    answers: BTreeMap<u64, Result<Reply, CallError>>,
    /// The log position of the reply that arrived last, with its call.
    index: Option<(u64, pb::ReplyIndex)>,
    /// The log position of the reply that the task received last.
    received_index: Option<pb::ReplyIndex>,
    commands: Vec<TaskCommand>,
    /// Messages pushed by masters, each with its sender.
    pushes: VecDeque<(u64, u16, Bytes)>,
    last_failure: String,
}

/// A task's handle to the simulator. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Port(Rc<RefCell<Mailbox>>);

impl Port {
    pub(crate) fn new(rng: Rng, rtt_max: Duration, detail: bool) -> Self {
        Self(Rc::new(RefCell::new(Mailbox {
            now: Duration::ZERO,
            rng,
            rtt_max,
            detail,
            next_call: 1,
            answers: BTreeMap::new(),
            index: None,
            received_index: None,
            commands: Vec::new(),
            pushes: VecDeque::new(),
            last_failure: String::new(),
        })))
    }

    pub(crate) fn now(&self) -> Duration {
        self.0.borrow().now
    }

    /// Returns a timeout of a single site, extended by some round trips between regions.
    pub(crate) fn across(&self, timeout: Duration, round_trips: u32) -> Duration {
        timeout + self.0.borrow().rtt_max * round_trips
    }

    pub(crate) fn rng<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.0.borrow_mut().rng)
    }

    pub(crate) fn deliver(&self, call: u64, answer: Result<Reply, CallError>) {
        self.0.borrow_mut().answers.insert(call, answer);
    }

    /// Attaches a log position to the reply that is delivered next.
    pub(crate) fn deliver_index(&self, call: u64, index: pb::ReplyIndex) {
        self.0.borrow_mut().index = Some((call, index));
    }

    /// Returns the log position of the reply to the call that has just completed.
    pub(crate) fn reply_index(&self) -> Option<pb::ReplyIndex> {
        self.0.borrow_mut().received_index.take()
    }

    pub(crate) fn push(&self, master: u64, kind: u16, body: Bytes) {
        self.0.borrow_mut().pushes.push_back((master, kind, body));
    }

    pub(crate) fn next_push(&self) -> Option<(u64, u16, Bytes)> {
        self.0.borrow_mut().pushes.pop_front()
    }

    pub(crate) fn take_commands(&self) -> Vec<TaskCommand> {
        std::mem::take(&mut self.0.borrow_mut().commands)
    }

    fn command(&self, command: TaskCommand) {
        self.0.borrow_mut().commands.push(command);
    }

    /// Returns a human-readable reason for the last failed call.
    pub(crate) fn last_failure(&self) -> String {
        self.0.borrow().last_failure.clone()
    }

    fn new_call(&self) -> u64 {
        let mut mail = self.0.borrow_mut();
        mail.next_call += 1;
        mail.next_call
    }

    /// Adds a line about a client's activity to the detailed trace.
    pub(crate) fn note(&self, line: impl FnOnce() -> String) {
        if self.0.borrow().detail {
            self.command(TaskCommand::Note(line()));
        }
    }

    /// Reports a chunkserver's action on copies for the simulator to check.
    pub(crate) fn report_copy_event(&self, event: CopyEvent) {
        self.command(TaskCommand::CopyEvent(event));
    }

    /// Closes the connection to a master.
    pub(crate) fn hang_up(&self, master: u64) {
        self.command(TaskCommand::HangUp(master));
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        let until = self.now() + duration;
        self.command(TaskCommand::WakeAt(until));
        std::future::poll_fn(|_| if self.now() >= until { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Removes the first of `tasks` to finish and returns its result, or `None` if none finishes within `wait`.
    pub(crate) async fn first_of<T>(
        &self,
        tasks: &mut Vec<Pin<Box<impl Future<Output = T>>>>,
        wait: Option<Duration>,
    ) -> Option<T> {
        let until = wait.map(|wait| self.now() + wait);
        if let Some(until) = until {
            self.command(TaskCommand::WakeAt(until));
        }
        std::future::poll_fn(|context| {
            for at in 0..tasks.len() {
                if let Poll::Ready(done) = tasks[at].as_mut().poll(context) {
                    drop(tasks.remove(at));
                    return Poll::Ready(Some(done));
                }
            }
            if until.is_some_and(|until| self.now() >= until) { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }

    async fn answer(&self, call: u64, timeout: Duration) -> Result<Reply, CallError> {
        let until = self.now() + timeout;
        self.command(TaskCommand::WakeAt(until));
        std::future::poll_fn(|_| {
            let mut mail = self.0.borrow_mut();
            mail.received_index = mail.index.filter(|(of, _)| *of == call).map(|(_, index)| index);
            if let Some(answer) = mail.answers.remove(&call) {
                if let Err(error) = &answer {
                    mail.last_failure = format!("{:.3?} {error}", mail.now);
                }
                return Poll::Ready(answer);
            }
            if mail.now < until {
                return Poll::Pending;
            }
            mail.last_failure = format!("{:.3?} no answer", mail.now);
            let deadline_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            let peer = "peer".into();
            Poll::Ready(Err(CallError::Transport(TransportError::TimedOut { peer, deadline_ms })))
        })
        .await
    }

    /// Sends a request to a master without waiting for the reply.
    pub(crate) fn send_to_master<R: Rpc>(&self, master: u64, request: &R) {
        let call = self.new_call();
        self.command(TaskCommand::ToMaster { call, master, kind: R::KIND, body: request.encode_to_vec() });
    }

    pub(crate) async fn call_master<R: Rpc>(
        &self,
        master: u64,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        let call = self.new_call();
        self.command(TaskCommand::ToMaster { call, master, kind: R::KIND, body: request.encode_to_vec() });
        match self.answer(call, timeout).await? {
            Reply::Master(body) => R::Reply::decode(body)
                .map_err(|error| CallError::Rejected { message: format!("reply to {}: {error}", R::NAME) }),
            Reply::Server(_) => Err(CallError::Rejected { message: "a reply of the wrong kind".into() }),
        }
    }

    pub(crate) async fn call_server(
        &self,
        address: &str,
        request: ChunkRequest,
        timeout: Duration,
    ) -> Result<Option<BytesRead>, CallError> {
        let call = self.new_call();
        self.command(TaskCommand::ToServer { call, address: address.to_owned(), request });
        match self.answer(call, timeout).await? {
            Reply::Server(piece) => Ok(piece),
            Reply::Master(_) => Err(CallError::Rejected { message: "a reply of the wrong kind".into() }),
        }
    }
}

/// Several futures as one, which ends with the first.
pub(crate) struct Race(Vec<Pin<Box<dyn Future<Output = ()>>>>);

impl Race {
    pub(crate) fn new(parts: Vec<Pin<Box<dyn Future<Output = ()>>>>) -> Self {
        Self(parts)
    }
}

impl Future for Race {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        for part in &mut self.0 {
            if part.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}

/// A task.
pub(crate) struct Task {
    pub(crate) port: Port,
    body: Pin<Box<dyn Future<Output = ()>>>,
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").field("port", &self.port).finish_non_exhaustive()
    }
}

impl Task {
    pub(crate) fn new(port: Port, body: impl Future<Output = ()> + 'static) -> Self {
        Self { port, body: Box::pin(body) }
    }

    /// Runs the task until it blocks. Returns `true` if it has finished.
    pub(crate) fn poll(&mut self, now: Duration) -> bool {
        self.port.0.borrow_mut().now = now;
        self.body.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }
}
