//! Imports of chunks that fit in one read request. Their cost is a round trip and several syncs, so many run at once,
//! each on a thread of its own. They share one connection per source, and the disk's file system can merge their syncs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Mux;

use super::{CONNECT_TIMEOUT, Fetcher, Transfer};
use crate::repair::fetch::{Fetch, FetchError};
use crate::runtime::pipeline::CALL_TIMEOUT;
use crate::service::completion::error_chain;

/// A connection is not reused after this time without a request. It spans the default interval between rounds.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The outcome of one attempt to connect, which all imports that waited for it share.
type Connection = Arc<OnceLock<Result<Arc<Mux>, String>>>;

/// The connection to each source, with the time of its last use.
#[derive(Debug, Default)]
pub(super) struct Sources(Mutex<BTreeMap<String, (Connection, Duration)>>);

impl Sources {
    fn get(&self, address: &str, now: Duration) -> Connection {
        let mut all = self.lock();
        all.retain(|_, (connection, used_at)| {
            let is_open = |it: &Result<Arc<Mux>, String>| it.as_ref().is_ok_and(|mux| !mux.is_closed());
            now.saturating_sub(*used_at) < IDLE_MAX && connection.get().is_none_or(is_open)
        });
        let (connection, used_at) = all.entry(address.to_owned()).or_default();
        *used_at = now;
        Arc::clone(connection)
    }

    /// Fails the requests in flight.
    pub(super) fn close(&self) {
        let all = std::mem::take(&mut *self.lock());
        all.values()
            .filter_map(|(connection, _)| connection.get()?.as_ref().ok())
            .for_each(|mux| mux.close());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (Connection, Duration)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Fetcher {
    /// Runs a small import on a new thread, or like a large one if none can be started.
    pub(super) fn start_small(self: &Arc<Self>, transfer: Transfer) {
        let slot = Arc::new(Mutex::new(Some(transfer)));
        let take = move || slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (this, take_there) = (Arc::clone(self), take.clone());
        let run = move || {
            if let Some(mut transfer) = take_there() {
                let ended = this.import_small(&mut transfer.fetch);
                this.end(transfer, ended);
            }
        };
        if self.small_threads.spawn("import", run).is_err() {
            take().into_iter().for_each(|transfer| self.open(transfer));
        }
    }

    fn import_small(&self, fetch: &mut Fetch) -> Result<(), FetchError> {
        // The files are created late, so that waiting imports hold no descriptors.
        let mut is_open = false;
        loop {
            let (reply, bytes) = match self.connection(fetch.source()).and_then(|mux| {
                let piece = mux.call_for_payload(&fetch.request(), CALL_TIMEOUT);
                if matches!(piece, Err(CallError::Transport(_))) {
                    mux.close();
                }
                piece
            }) {
                Ok(piece) => piece,
                Err(error) if fetch.fall_back(&error) => continue,
                Err(error) => return Err(fetch.source_failed(error)),
            };
            self.service.counters.fetched_bytes.add(bytes.len() as u64);
            if !std::mem::replace(&mut is_open, true) {
                fetch.open()?;
            }
            if fetch.take(&reply, &bytes)? {
                return Ok(());
            }
        }
    }

    fn connection(&self, address: &str) -> Result<Arc<Mux>, CallError> {
        if self.lock().stopping {
            return Err(CallError::Unavailable { message: "this server is stopping".into() });
        }
        let timeout = CONNECT_TIMEOUT + 2 * self.service.round_trip.get();
        let connect = || {
            let connected = Mux::connect(address, &self.caller, timeout, |_, _| ());
            connected.map(|(mux, _)| mux).map_err(|error| error_chain(&error))
        };
        let connection = self.sources.get(address, self.service.clock.monotonic());
        connection.get_or_init(connect).clone().map_err(|message| CallError::Unavailable { message })
    }
}
