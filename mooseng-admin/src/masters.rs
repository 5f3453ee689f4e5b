//! Calls to the masters of one cell, which follow its leader.

use std::any::Any;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{Depth, check_paths, prefer_responding};
use mooseng_protocol::{pb, schema};
use mooseng_types::CellId;

use crate::credentials::{Credentials, Enrolment};
use crate::error::{Error, Result, with_causes};
use crate::escape;
use crate::transport::{Transport, bound_cell};

const NEEDS_ADMIN: &str = "this command has only the client key or a client's certificate";
const ADMIN_REMEDY: &str = "run this command on a master, or use --key-file or --cert-file";
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a leader is waited for.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// In the background, the limit for both a reply and the wait for a leader.
pub(crate) const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two rounds of attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum masters to contact, including discovered ones: twice what a configuration can name.
pub(crate) const MASTERS_MAX: usize = 32;
/// Enough for a check of a billion files, which the leader may also have to finish before another scan.
const SCAN_TIMEOUT: Duration = Duration::from_hours(12);

/// The masters to contact, and the credentials. Calls go to the root cell, unless `with_cell` has selected another.
#[derive(Clone, Debug)]
pub struct Masters {
    /// The addresses as `HOST:PORT`, in the order in which they are tried.
    pub addresses: Vec<String>,
    caller: Caller,
    enrolment: Arc<Enrolment>,
    /// The master that last replied as leader. It is tried first, because each silent address costs a timeout.
    last_leader: Arc<Mutex<Option<String>>>,
    transport: Transport,
    is_background: bool,
    begin_wait: fn() -> Box<dyn Any>,
    /// The advice for a client that makes an administrator's call.
    admin_remedy: Arc<str>,
    pub(crate) leader_timeout: Duration,
    /// The path of the cell's root directory; empty for the root cell, or if it is unknown.
    pub(crate) junction: Vec<u8>,
}

impl Masters {
    /// Creates a client for the masters at these addresses. Each call opens a connection of its own.
    pub fn new(addresses: Vec<String>, credentials: Credentials) -> Self {
        Self {
            addresses,
            caller: credentials.0,
            enrolment: Arc::default(),
            last_leader: Arc::default(),
            transport: Transport::default(),
            is_background: false,
            begin_wait: || Box::new(()),
            admin_remedy: ADMIN_REMEDY.into(),
            leader_timeout: LEADER_TIMEOUT,
            junction: Vec::new(),
        }
    }

    /// Runs `begin_wait` when a call starts to wait for a leader, and drops its result when the wait ends.
    pub fn on_leader_wait(self, begin_wait: fn() -> Box<dyn Any>) -> Self {
        Self { begin_wait, ..self }
    }

    /// Replaces the advice with which a call fails if it needs an administrator, and the credentials are a client's.
    #[doc(hidden)]
    pub fn with_admin_remedy(self, remedy: &str) -> Self {
        Self { admin_remedy: remedy.into(), ..self }
    }

    /// Returns the advice with which a call fails if it needs an administrator, and the credentials are a client's.
    #[doc(hidden)]
    pub fn admin_remedy(&self) -> &str {
        &self.admin_remedy
    }

    /// Makes calls to the leader give up soon and announce no wait, for a caller that repeats them anyway.
    pub fn in_background(self) -> Self {
        Self { is_background: true, leader_timeout: BACKGROUND_TIMEOUT, ..self }
    }

    /// Selects the transport of all calls, to masters and chunkservers.
    pub fn over(self, transport: Transport) -> Self {
        Self { transport, ..self }
    }

    /// Binds the calls to a cell. [`crate::Cluster::masters`] also knows the cell's leader and path.
    pub fn with_cell(&self, cell: CellId) -> Self {
        let caller =
            self.caller.with_hello(pb::Hello { cell: cell.raw().into(), ..self.caller.hello.clone() });
        Self { caller, junction: Vec::new(), last_leader: Arc::default(), ..self.clone() }
    }

    /// The cell to which the calls go.
    pub fn cell(&self) -> CellId {
        bound_cell(&self.caller)
    }

    /// Names the cell for messages.
    pub fn cell_name(&self) -> String {
        match self.cell() {
            CellId::ROOT => "the root cell".into(),
            cell if self.junction.is_empty() => format!("cell {}", cell.raw()),
            cell => format!("cell {} ({})", cell.raw(), escape::printable(&escape::raw_name(&self.junction))),
        }
    }

    /// Converts a path from the cell's root, as its leader states it, to one from the file system root.
    pub fn full_path(&self, path: &[u8]) -> Vec<u8> {
        match path.strip_prefix(b"/").unwrap_or(path) {
            _ if self.junction.is_empty() => path.to_vec(),
            b"" => self.junction.clone(),
            below => [&self.junction[..], b"/", below].concat(),
        }
    }

    /// Whether the credentials are an administrator's.
    pub fn is_administrator(&self) -> bool {
        self.caller.hello.role() == pb::Role::Admin
    }

    /// Moves a master that responds to the front, for a list with addresses that may be out of date.
    pub fn prefer_responding(&mut self) {
        prefer_responding(&mut self.addresses, &self.caller.clone().to(Role::Master));
    }

    /// Tries each master in turn, following leader hints, until the leader replies. Waits 10 s for an election.
    pub fn call_leader<R: Rpc>(&self, request: &R) -> Result<R::Reply> {
        self.call_leader_within(request, if self.is_background { BACKGROUND_TIMEOUT } else { REPLY_TIMEOUT })
    }

    /// Calls the leader with a request for which it scans all metadata, which may take hours.
    pub fn call_scan<R: Rpc>(&self, request: &R) -> Result<R::Reply> {
        self.call_leader_within(request, SCAN_TIMEOUT)
    }

    /// Calls the leader with a custom reply timeout.
    pub fn call_leader_within<R: Rpc>(&self, request: &R, timeout: Duration) -> Result<R::Reply> {
        let mut search = LeaderSearch::new(self);
        loop {
            let address = search.next_address()?;
            match self.call(&address, request, timeout) {
                Err(error) if error.is_retryable() => search.record(error),
                Err(error) => return Err(error.into()),
                Ok(reply) => {
                    *self.last_leader() = Some(address);
                    return Ok(reply);
                }
            }
        }
    }

    fn last_leader(&self) -> MutexGuard<'_, Option<String>> {
        self.last_leader.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to the chunkserver at this address.
    pub fn call_chunkserver<R: Rpc>(&self, address: &str, request: &R) -> Result<R::Reply> {
        Ok(self.call_node(Role::Chunkserver, address, request, REPLY_TIMEOUT)?)
    }

    /// Sends a request to the master at this address.
    pub fn call<R: Rpc>(&self, address: &str, request: &R, timeout: Duration) -> Result<R::Reply, CallError> {
        self.call_node(Role::Master, address, request, timeout)
    }

    /// Tests this machine's paths to the server with this first address.
    #[doc(hidden)]
    pub fn check_paths(&self, role: Role, address: &str, depth: Depth) -> Vec<schema::PathCheck> {
        self.enrolment.prepare(&self.caller, &self.addresses, role == Role::Chunkserver);
        check_paths(&self.caller, address, role, depth)
    }

    /// Sends a request to the daemon at this address, which must have this role.
    pub fn call_node<R: Rpc>(
        &self,
        role: Role,
        address: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.enrolment.prepare(&self.caller, &self.addresses, role == Role::Chunkserver);
        match self.transport.call(&self.caller.clone().to(role), address, request, timeout) {
            Err(CallError::Forbidden { role: Role::Client, .. }) => {
                Err(CallError::Rejected { message: format!("{NEEDS_ADMIN}: {}", self.admin_remedy) })
            }
            other => other,
        }
    }
}

/// The attempts of one call. It is not generic, so that it is compiled once for all requests.
struct LeaderSearch<'a> {
    masters: &'a Masters,
    clock: SystemClock,
    addresses: Vec<String>,
    /// How many addresses this round has tried.
    tried: usize,
    /// The last error, and the position in `addresses` of the master that caused it. If another master then names that
    /// one as the leader, the error stays, so that the final message says why the leader did not serve the call.
    last_error: Option<(usize, CallError)>,
    /// The guard from `Masters::begin_wait`, once a whole round has failed. Dropping it ends the announced wait.
    wait: Option<Box<dyn Any>>,
}

impl<'a> LeaderSearch<'a> {
    fn new(masters: &'a Masters) -> Self {
        let mut addresses = masters.addresses.clone();
        if let Some(leader) = masters.last_leader().as_ref() {
            addresses.sort_by_key(|address| address != leader);
        }
        Self { masters, clock: SystemClock::default(), addresses, tried: 0, last_error: None, wait: None }
    }

    /// Returns the next master to try. After a round over all addresses it pauses, and fails if the time is over.
    fn next_address(&mut self) -> Result<String> {
        while self.tried == self.addresses.len() {
            if !self.masters.is_background {
                self.wait.get_or_insert_with(self.masters.begin_wait);
            }
            self.clock.sleep(RETRY_PAUSE);
            if self.clock.monotonic() >= self.masters.leader_timeout {
                return Err(self.no_leader());
            }
            self.tried = 0;
        }
        self.tried += 1;
        Ok(self.addresses[self.tried - 1].clone())
    }

    /// Records a failed attempt. If the error names the leader, moves that to the front of the untried addresses.
    fn record(&mut self, error: CallError) {
        if let CallError::NotLeader { leader: Some(leader) } = &error {
            add_address(&mut self.addresses, leader);
            self.addresses[self.tried..].sort_by_key(|address| address != leader);
            if self.last_error.as_ref().is_some_and(|(sender, _)| self.addresses[*sender] == *leader) {
                return;
            }
        }
        self.last_error = Some((self.tried - 1, error));
    }

    fn no_leader(&self) -> Error {
        let why = match self.last_error.as_ref() {
            Some((_, error)) => format!(" ({})", with_causes(error)),
            None => String::new(),
        };
        let asked = self.addresses.join(", ");
        Error::NoLeader(match self.masters.cell() {
            CellId::ROOT => {
                format!("no leader among {asked}{why}: check that a majority of the masters is running")
            }
            _ => format!(
                "{} has no leader among {asked}{why}: check that a majority of its voters is running",
                self.masters.cell_name()
            ),
        })
    }
}

/// Adds a discovered master.
pub(crate) fn add_address(addresses: &mut Vec<String>, address: &str) {
    if addresses.len() < MASTERS_MAX && !addresses.iter().any(|known| known == address) {
        addresses.push(address.to_owned());
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use mooseng_protocol::principal::PrincipalKey;

    use super::*;

    pub(crate) fn masters() -> Masters {
        Masters::new(vec!["a".into()], Credentials::key(Role::Admin, PrincipalKey::new(&[0; 32])))
    }

    #[test]
    fn error_of_the_leader_is_reported_instead_of_a_hint_at_it() {
        let masters = Masters { leader_timeout: Duration::ZERO, ..masters() };
        let hint = |leader: &str| CallError::NotLeader { leader: Some(leader.into()) };
        let reason_after = |last| {
            let mut search = LeaderSearch::new(&masters);
            search.addresses.push("b".into());
            for error in [CallError::Unavailable { message: "overloaded".into() }, last] {
                search.next_address().unwrap();
                search.record(error);
            }
            search.no_leader().to_string()
        };
        assert!(reason_after(hint("a")).contains("overloaded"));
        assert!(!reason_after(hint("c")).contains("overloaded"));
    }

    #[test]
    fn hinted_or_remembered_leader_is_tried_before_silent_masters() {
        let masters = Masters { addresses: ["a", "silent", "c"].map(String::from).into(), ..masters() };
        let mut search = LeaderSearch::new(&masters);
        assert_eq!(search.next_address().unwrap(), "a");
        search.record(CallError::NotLeader { leader: Some("c".into()) });
        assert_eq!(search.next_address().unwrap(), "c");

        *masters.last_leader() = Some("c".into());
        assert_eq!(LeaderSearch::new(&masters).addresses, ["c", "a", "silent"]);
        assert_eq!(LeaderSearch::new(&masters.with_cell(CellId::from_raw(1))).addresses, masters.addresses);
    }

    #[test]
    fn hinted_leader_is_tried_once_before_the_search_gives_up() {
        let masters = Masters { leader_timeout: Duration::ZERO, ..masters() };
        let mut search = LeaderSearch::new(&masters);
        for expected in ["a", "b"] {
            assert_eq!(search.next_address().unwrap(), expected);
            search.record(CallError::NotLeader { leader: Some("b".into()) });
        }
        assert!(
            matches!(search.next_address(), Err(Error::NoLeader(message)) if message.contains("among a, b ("))
        );
    }
}
