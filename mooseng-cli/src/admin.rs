//! Calls to the masters, for the commands.

mod activity;
mod chunks;
mod copies;
mod disks;
mod health;
mod locks;
mod names;
mod regions;
mod rpc_metrics;
mod scans;
mod scrub;
mod select;
mod status;
mod survey;
mod transport;

use std::time::Duration;

use anyhow::{Context as _, bail};
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, SystemClock, nonce};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::address::{self, MASTER_PORT};
use mooseng_types::format_version::SUPPORTED;

use crate::Target;
use crate::exit::Exit;
use crate::layout::{ADMIN_KEY, Layout};
use crate::machine::Machine;
use crate::output::Progress;

pub(crate) use activity::{Event, Session, SessionFile, event_page, session, sessions};
#[cfg(test)]
pub(crate) use chunks::{ChunkCount, ConditionCount};
pub(crate) use chunks::{ChunkHealth, chunk_health, condition_name};
pub(crate) use copies::{Chunk, Copy, chunks};
pub(crate) use disks::{disk_state, probe_server};
pub(crate) use health::{Finding, Severity, findings};
pub(crate) use locks::{Lock, locks};
pub(crate) use names::File;
pub(crate) use regions::{RegionSettings, RegionStatus, region_status};
pub(crate) use scans::call_scan;
pub(crate) use status::{ClusterStatus, Master, Server, cluster_status, quick_status};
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

/// The masters to contact, and the administrator's credentials.
#[derive(Clone, Debug)]
pub(crate) struct Masters {
    pub(crate) addresses: Vec<String>,
    caller: Caller,
    transport: Transport,
    is_background: bool,
}

impl Masters {
    /// Creates a client for the masters at these addresses.
    pub(crate) fn new(addresses: Vec<String>, key: PrincipalKey) -> Self {
        Self::in_role(Role::Admin, addresses, key)
    }

    fn in_role(role: Role, addresses: Vec<String>, key: PrincipalKey) -> Self {
        let hello = pb::Hello::new(role.into(), "mooseng", None, SUPPORTED);
        let caller = Caller::new(hello, key, nonce);
        Self { addresses, caller, transport: Transport::default(), is_background: false }
    }

    /// Makes calls to the leader give up soon and show no progress, for a caller that repeats them anyway.
    pub(crate) fn in_background(self) -> Self {
        Self { is_background: true, ..self }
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
        match self.call(&server.address, request, REPLY_TIMEOUT) {
            Err(CallError::Rejected { message }) => bail!("{}: {message}", server.name),
            reply => reply.with_context(|| format!("{} at {}", server.name, server.address)),
        }
    }

    /// Sends a request to the daemon at this address.
    pub(crate) fn call<R: Rpc>(
        &self,
        address: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.transport.call(&self.caller, address, request, timeout)
    }
}

/// The masters that the command line names.
pub(crate) fn masters(target: &Target) -> anyhow::Result<Masters> {
    let addresses = if target.master.is_empty() {
        known_masters(target)?
    } else {
        address::parse_list(&target.master, MASTER_PORT)
            .map_err(|error| Exit::Usage.error(anyhow::anyhow!("--master: {error}")))?
    };
    let machine = Machine::this();
    let is_installed = target.key_file.is_none() && target.data.is_none();
    if is_installed && !machine.key(Role::Admin).exists() && machine.key(Role::Client).exists() {
        let key = Secret::load(&machine.key(Role::Client), "run this command as root")?;
        return Ok(
            Masters::in_role(Role::Client, addresses, PrincipalKey::new(key.bytes())).over(target.transport)
        );
    }
    Ok(Masters::new(addresses, admin_key(target)?).over(target.transport))
}

/// Reads the administrator's key that the command line names.
pub(crate) fn admin_key(target: &Target) -> anyhow::Result<PrincipalKey> {
    let in_data = target.data.as_ref().filter(|_| target.master.is_empty()).map(|data| data.join(ADMIN_KEY));
    let path = target.key_file.clone().or(in_data).unwrap_or_else(|| Machine::this().key(Role::Admin));
    let remedy = "run this command as root on a server, or pass the administrator key with --key-file; `mooseng key admin` derives it from the cluster key";
    Ok(PrincipalKey::new(Secret::load(&path, remedy)?.bytes()))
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
    while clock.monotonic() < if masters.is_background { BACKGROUND_TIMEOUT } else { LEADER_TIMEOUT } {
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
                Err(CallError::Rejected { message }) => bail!("{message}"),
                Err(CallError::Forbidden { role: Role::Client, .. }) => {
                    bail!(
                        "this machine has only the client key: run this command on a server, or use --key-file"
                    )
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
    let error =
        anyhow::anyhow!("no leader among {asked}{why}: check that a majority of the masters is running");
    Err(Exit::NoLeader.error(error))
}

/// Adds a discovered master.
fn add_address(addresses: &mut Vec<String>, address: &str) {
    if addresses.len() < MASTERS_MAX && !addresses.iter().any(|known| known == address) {
        addresses.push(address.to_owned());
    }
}
