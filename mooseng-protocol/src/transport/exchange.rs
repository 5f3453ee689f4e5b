//! Carries a node's exchange of addresses and problems over its connection to a master.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::FormatVersion;
use parking_lot::Mutex;

use super::{FrameStream, Mux};
use crate::handshake::Caller;
use crate::paths::{Exchange, Paths};
use crate::principal::Role;
use crate::status::CallError;
use crate::{pb, schema};

/// The limit for the first list of servers.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a server knows the requests about paths. An earlier release would log them as forbidden.
pub(super) fn knows_paths(reply: &pb::HelloReply) -> bool {
    reply.level_highest >= u32::from(FormatVersion::SITES.raw())
}

/// Fetches the list of servers on a node's first connection to a master. Behind NAT, the node needs it even to follow that
/// master's hint at the leader.
pub(super) fn fetch_first_list(
    stream: &mut FrameStream,
    caller: &Caller,
    reply: &pb::HelloReply,
) -> Result<(), CallError> {
    let Some(paths) = caller.endpoint().map(|endpoint| endpoint.paths()) else { return Ok(()) };
    if caller.server != Role::Master || !knows_paths(reply) || !paths.claim_first_fetch() {
        return Ok(());
    }
    match stream.call(&schema::ExchangePathsRequest::default(), &[], FETCH_TIMEOUT) {
        Ok(list) => paths.learn(list.servers),
        Err(error @ CallError::Transport(_)) => return Err(error),
        // The caller's own request will meet the same refusal, and explain it better.
        Err(_) => {}
    }
    Ok(())
}

/// The exchange on one connection to a master.
#[derive(Debug)]
pub struct PathExchange {
    paths: Arc<Paths>,
    exchange: Arc<Mutex<Exchange>>,
}

impl PathExchange {
    /// Returns `None` for a master of an earlier release.
    #[must_use]
    pub fn with(caller: &Caller, reply: &pb::HelloReply) -> Option<Self> {
        if !knows_paths(reply) {
            return None;
        }
        Some(Self { paths: caller.paths(), exchange: Arc::default() })
    }

    /// Sends a request if one is due, and does not wait for the reply.
    pub fn send_if_due(&self, mux: &Mux) {
        let Some(request) = self.paths.request(&mut self.exchange.lock()) else { return };
        let paths = Arc::clone(&self.paths);
        let exchange = Arc::clone(&self.exchange);
        mux.start(&request, &[], move |reply| paths.receive(&mut exchange.lock(), reply.ok()));
    }
}
