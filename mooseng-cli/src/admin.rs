//! Calls to the masters, for the commands.

mod activity;
mod backups;
mod cells;
mod chunks;
mod copies;
mod credentials;
mod disks;
mod health;
mod locks;
mod names;
mod paths;
pub(crate) mod provision;
mod regions;
mod rpc_metrics;
mod scans;
mod scrub;
pub(crate) mod security;
mod select;
mod status;
mod survey;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use mooseng_env::{Clock as _, SystemClock, known_masters};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::prefer_responding;
use mooseng_types::CellId;
use mooseng_types::address::{self, MASTER_PORT};

use crate::Target;
use crate::exit::Exit;
use crate::layout::Layout;
use crate::machine::Machine;
use crate::output::{self, Progress};

const NEEDS_ADMIN: &str = "this machine has only the client key or a client's certificate: run this command on a master, or use --key-file or --cert-file";
pub(crate) use activity::{Event, Session, SessionFile, event_page, session, sessions};
pub(crate) use backups::survey_backups;
#[cfg(test)]
pub(crate) use cells::tests::cells as test_cells;
pub(crate) use cells::{Cells, Unanswered, cell_masters, map_after};
#[cfg(test)]
pub(crate) use chunks::{ChunkCount, ConditionCount};
pub(crate) use chunks::{ChunkHealth, chunk_health, condition_name};
pub(crate) use copies::{Chunk, Copy, chunks};
pub(crate) use credentials::admin_key;
pub(crate) use disks::{disk_state, probe_server};
pub(crate) use health::{Finding, Severity, findings};
pub(crate) use locks::{Lock, locks};
pub(crate) use mooseng_env::in_parallel;
pub(crate) use names::{File, find_names, moved_directories};
pub(crate) use paths::{from_root, is_at_or_below, is_on_mount};
pub(crate) use regions::{RegionSettings, RegionStatus, region_status};
pub(crate) use scans::call_scan;
pub(crate) use status::{ClusterStatus, Master, Server, cluster_status, quick_status, replies};
pub(crate) use transport::Transport;

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a leader is waited for.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// In the background, the limit for both a reply and the wait for a leader.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two rounds of attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum masters to contact, including discovered ones: twice what a configuration can name.
const MASTERS_MAX: usize = 32;

/// The masters to contact, and the administrator's credentials. Calls go to the root cell, or to the one that is bound.
#[derive(Clone, Debug)]
pub(crate) struct Masters {
    pub(crate) addresses: Vec<String>,
    caller: Caller,
    enrolment: Arc<credentials::Enrolment>,
    transport: Transport,
    is_background: bool,
    leader_timeout: Duration,
    /// The path of the cell's root directory; empty for the root cell, or if it is unknown.
    junction: Vec<u8>,
}

impl Masters {
    /// Creates a client for the masters at these addresses.
    pub(crate) fn new(addresses: Vec<String>, key: PrincipalKey) -> Self {
        Self::with_caller(addresses, credentials::with_key(Role::Admin, key))
    }

    fn with_caller(addresses: Vec<String>, caller: Caller) -> Self {
        Self {
            addresses,
            caller,
            enrolment: Arc::default(),
            transport: Transport::default(),
            is_background: false,
            leader_timeout: LEADER_TIMEOUT,
            junction: Vec::new(),
        }
    }

    /// Makes calls to the leader give up soon and show no progress, for a caller that repeats them anyway.
    pub(crate) fn in_background(self) -> Self {
        Self { is_background: true, leader_timeout: BACKGROUND_TIMEOUT, ..self }
    }

    /// Binds the calls to a cell. [`Cells::masters`] also knows the cell's leader and path.
    pub(crate) fn with_cell(&self, cell: CellId) -> Self {
        let caller =
            self.caller.with_hello(pb::Hello { cell: cell.raw().into(), ..self.caller.hello.clone() });
        Self { caller, junction: Vec::new(), ..self.clone() }
    }

    /// The cell to which the calls go.
    pub(crate) fn cell(&self) -> CellId {
        bound_cell(&self.caller)
    }

    /// Names the cell for messages.
    pub(crate) fn cell_name(&self) -> String {
        match self.cell() {
            CellId::ROOT => "the root cell".into(),
            cell if self.junction.is_empty() => format!("cell {}", cell.raw()),
            cell => format!("cell {} ({})", cell.raw(), output::printable(&output::raw_name(&self.junction))),
        }
    }

    /// Converts a path from the cell's root, as its leader states it, to one from the file system root.
    pub(crate) fn full_path(&self, path: &[u8]) -> Vec<u8> {
        match path.strip_prefix(b"/").unwrap_or(path) {
            _ if self.junction.is_empty() => path.to_vec(),
            b"" => self.junction.clone(),
            below => [&self.junction[..], b"/", below].concat(),
        }
    }

    /// Selects the transport of all calls, to masters and chunkservers.
    pub(crate) fn over(self, transport: Transport) -> Self {
        Self { transport, ..self }
    }

    /// Adds the masters listed in `status`. Its leader comes first, so that calls do not wait for unreachable masters.
    pub(crate) fn with_discovered(mut self, status: &ClusterStatus) -> Self {
        self.addresses.extend(status.addresses());
        self.addresses.sort();
        self.addresses.dedup();
        self.addresses.sort_by_key(|address| status.leader().is_none_or(|leader| leader.address != *address));
        self
    }

    /// Sends a request directly to a chunkserver.
    pub(crate) fn call_server<R: Rpc>(&self, server: &Server, request: &R) -> anyhow::Result<R::Reply> {
        match self.call_node(Role::Chunkserver, &server.address, request, REPLY_TIMEOUT) {
            Err(CallError::Rejected { message } | CallError::Denied { message, .. }) => {
                bail!("{}: {message}", server.name)
            }
            reply => reply.with_context(|| format!("{} at {}", server.name, server.address)),
        }
    }

    /// Sends a request to the master at this address.
    pub(crate) fn call<R: Rpc>(
        &self,
        address: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.call_node(Role::Master, address, request, timeout)
    }

    /// Sends a request to the daemon at this address, which must have this role.
    pub(crate) fn call_node<R: Rpc>(
        &self,
        role: Role,
        address: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.enrolment.prepare(&self.caller, &self.addresses, role == Role::Chunkserver);
        match self.transport.call(&self.caller.clone().to(role), address, request, timeout) {
            Err(CallError::Forbidden { role: Role::Client, .. }) => {
                Err(CallError::Rejected { message: NEEDS_ADMIN.into() })
            }
            other => other,
        }
    }
}

fn bound_cell(caller: &Caller) -> CellId {
    u16::try_from(caller.hello.cell).map_or(CellId::ROOT, CellId::from_raw)
}

/// The masters that the command line names, for the root cell whatever `--cell` selects.
pub(crate) fn masters(target: &Target) -> anyhow::Result<Masters> {
    let mut addresses = if target.master.is_empty() {
        known_masters(target)?
    } else {
        address::parse_list(&target.master, MASTER_PORT)
            .map_err(|error| Exit::Usage.error(anyhow::anyhow!("--master: {error}")))?
    };
    let caller = credentials::caller_of(target)?;
    let is_installed = target.master.is_empty() && target.data.is_none();
    if is_installed && known_masters::extend(&mut addresses, Machine::this().remembered()) {
        prefer_responding(&mut addresses, &caller.clone().to(Role::Master));
    }
    Ok(Masters::with_caller(addresses, caller).over(target.transport))
}

/// The masters of the cluster in `--data`, or else those that this machine has joined.
pub(crate) fn known_masters(target: &Target) -> anyhow::Result<Vec<String>> {
    let Some(data) = &target.data else {
        return Some(Machine::this().masters()?).filter(|masters| !masters.is_empty()).context(
            "no cluster specified: use --data DIR (or MOOSENG_DATA) or --master ADDR,ADDR, or set this machine up with `mooseng cluster init` or `mooseng join`",
        );
    };
    let layout = Layout::load(data)?.with_context(|| {
        format!("{} contains no cluster: create one with `mooseng up --data DIR`", data.display())
    })?;
    Ok(layout.masters.iter().map(|master| master.address.clone()).collect())
}

/// Tries each master in turn, following leader hints, until the leader replies.
pub(crate) fn call_leader<R: Rpc>(masters: &Masters, request: &R) -> anyhow::Result<R::Reply> {
    call_leader_within(
        masters,
        request,
        if masters.is_background { BACKGROUND_TIMEOUT } else { REPLY_TIMEOUT },
    )
}

/// Calls the leader with a custom reply timeout, for long operations.
pub(crate) fn call_leader_within<R: Rpc>(
    masters: &Masters,
    request: &R,
    timeout: Duration,
) -> anyhow::Result<R::Reply> {
    let clock = SystemClock::default();
    let mut addresses = masters.addresses.clone();
    let (mut last, mut waiting) = (None, None);
    while clock.monotonic() < masters.leader_timeout {
        let mut next = 0;
        while let Some(address) = addresses.get(next).cloned() {
            next += 1;
            match masters.call(&address, request, timeout) {
                Ok(reply) => return Ok(reply),
                Err(error) if error.is_retryable() => {
                    if let CallError::NotLeader { leader: Some(leader) } = &error {
                        add_address(&mut addresses, leader);
                    }
                    last = Some(error);
                }
                Err(CallError::Rejected { message } | CallError::Denied { message, .. }) => {
                    bail!("{message}")
                }
                Err(error) => return Err(error.into()),
            }
        }
        if !masters.is_background {
            waiting.get_or_insert_with(|| Progress::new("waiting for a leader", ""));
        }
        clock.sleep(RETRY_PAUSE);
    }
    let why = last.map_or_else(String::new, |error| format!(" ({:#})", anyhow::Error::from(error)));
    let asked = addresses.join(", ");
    let error = match masters.cell() {
        CellId::ROOT => {
            anyhow::anyhow!("no leader among {asked}{why}: check that a majority of the masters is running")
        }
        _ => anyhow::anyhow!(
            "{} has no leader among {asked}{why}: check that a majority of its voters is running",
            masters.cell_name()
        ),
    };
    Err(Exit::NoLeader.error(error))
}

/// Adds a discovered master.
fn add_address(addresses: &mut Vec<String>, address: &str) {
    if addresses.len() < MASTERS_MAX && !addresses.iter().any(|known| known == address) {
        addresses.push(address.to_owned());
    }
}
