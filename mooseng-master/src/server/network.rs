//! Connects this master's view of the network with the core, and serves the requests that test a path.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use mio::Token;
use mooseng_env::Threads;
use mooseng_env::config::FurtherAddresses;
use mooseng_protocol::frame::{Frame, Header};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::paths::Exchange;
use mooseng_protocol::schema::CheckPathsRequest;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{Prober, echo, serve_check};
use prost::Message as _;

use super::{Inbox, Server};
use crate::core::Now;
use crate::service::{decode, reply_frame};

/// The administrators' checks that may wait for the one that runs.
const CHECKS_MAX: usize = 4;

/// This master as a caller of other servers.
pub(super) struct Network {
    caller: Caller,
    /// The exchange with this master's own core, which passes each request on to the other masters.
    exchange: Exchange,
    checks: SyncSender<(Token, Header, CheckPathsRequest)>,
    _prober: Prober,
}

impl Network {
    /// Starts the prober and the thread for checks. Both end when this is dropped.
    pub(super) fn start(caller: Caller, threads: &Threads, inbox: &Arc<Inbox>) -> io::Result<Self> {
        let (checks, requests) = sync_channel::<(Token, Header, CheckPathsRequest)>(CHECKS_MAX);
        let for_checks = caller.clone();
        let inbox = Arc::clone(inbox);
        threads.spawn("path-checks", move || {
            for (token, header, request) in requests {
                inbox.answer(
                    token,
                    header,
                    serve_check(&for_checks, &request).map(|reply| reply.encode_to_vec()),
                );
            }
        })?;
        Ok(Self { _prober: Prober::start(&caller)?, caller, exchange: Exchange::default(), checks })
    }
}

impl Server {
    /// Sets the addresses that this master reports to the cluster.
    pub(crate) fn announce(&self, further: FurtherAddresses) {
        let first = self.core.groups().root().config().address.clone();
        self.network.caller.announce(first, further.storage_address, further.other_addresses);
    }

    /// Exchanges this master's view of the network paths with its own core, if that is due.
    pub(super) fn exchange_paths(&mut self, now: Now) {
        let paths = self.network.caller.paths();
        if let Some(request) = paths.request(&mut self.network.exchange) {
            let reply = self.core.service.exchange_own_paths(request, now.mono);
            paths.receive(&mut self.network.exchange, Some(reply));
        }
    }

    /// Answers an echo with this machine's clock, which the core does not see.
    pub(super) fn answer_echo(&mut self, now: Now, token: Token, frame: Frame) {
        let reply = decode(frame.body).and_then(|request| echo(request, now.wall.raw()));
        self.send(token, &reply_frame(frame.header, reply.map(|reply| reply.encode_to_vec()).as_deref()));
    }

    pub(super) fn queue_check(&mut self, token: Token, frame: Frame) {
        let busy = |_| CallError::Unavailable { message: "other checks are running on this server".into() };
        let checks = &self.network.checks;
        let queued = decode(frame.body)
            .and_then(|request| checks.try_send((token, frame.header, request)).map_err(busy));
        if let Err(error) = queued {
            self.send(token, &reply_frame(frame.header, Err(&error)));
        }
    }
}
