//! Joins the local and the downstream result of a modification, which arrive on different threads.

use std::sync::{Arc, Mutex, PoisonError};

use mooseng_protocol::status::CallError;

use crate::runtime::outbox::{InFlight, Outbox, Reply};
use crate::service::completion::Completion;
use crate::service::request::Request;

/// Sends the reply to a modification once it has completed locally and downstream.
pub(super) struct PendingReply {
    outbox: Arc<Outbox>,
    in_flight: InFlight,
    state: Mutex<(Completion, Option<Reply>)>,
}

impl PendingReply {
    pub(super) fn new(
        outbox: Arc<Outbox>,
        in_flight: InFlight,
        request: &Request,
        forwarded: bool,
    ) -> Arc<Self> {
        let reply = match request {
            Request::Write(_) | Request::Extents(_) | Request::Read(_) => Reply::Write,
            Request::Packed(_) => Reply::Packed,
            Request::Sync(_) => Reply::Sync,
            Request::Truncate(_) => Reply::Truncate,
            Request::Deliver(_) => Reply::Done,
        };
        let state = Mutex::new((Completion::new(forwarded), Some(reply)));
        Arc::new(Self { outbox, in_flight, state })
    }

    pub(super) fn finish_local(&self, result: Result<(), CallError>) {
        self.finish(|completion| completion.finish_local(result));
    }

    pub(super) fn finish_downstream(&self, result: Result<(), CallError>) {
        self.finish(|completion| completion.finish_downstream(result));
    }

    fn finish(&self, update: impl FnOnce(&mut Completion) -> Option<Result<(), CallError>>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let outcome = update(&mut state.0);
        let reply = if outcome.is_some() { state.1.take() } else { None };
        drop(state);
        match (outcome, reply) {
            (Some(Ok(())), Some(reply)) => self.outbox.reply(self.in_flight, reply),
            (Some(Err(error)), Some(_)) => self.outbox.refuse(self.in_flight, &error),
            _ => {}
        }
    }
}
