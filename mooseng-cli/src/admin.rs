//! Administration for the commands: connects `mooseng-admin` to the cluster that the command line names, and turns
//! replies into the values that the commands show.

mod activity;
mod backups;
mod cells;
mod chunks;
mod client;
mod copies;
mod credentials;
mod disks;
mod event_paths;
mod health;
mod locks;
mod names;
pub(crate) mod paths;
pub(crate) mod provision;
pub(crate) mod rate_limits;
mod regions;
mod rpc_metrics;
mod scans;
mod scrub;
pub(crate) mod security;
mod select;
mod status;

use anyhow::{Context as _, bail};
use clap::ValueEnum;
use mooseng_admin::{Credentials, Error};
use mooseng_env::known_masters;
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_types::address::{self, MASTER_PORT};

use crate::Target;
use crate::exit::Exit;
use crate::layout::Layout;
use crate::local_cluster::DATA_DEFAULT;
use crate::machine::Machine;
use crate::output::Progress;

pub(crate) use activity::{Event, Session, SessionFile, call_recent, event_page, session, sessions};
pub(crate) use backups::{BackupNodes, survey_backups};
#[cfg(test)]
pub(crate) use cells::tests::cells as test_cells;
pub(crate) use cells::{Cells, Unanswered, cell_masters, map_after};
#[cfg(test)]
pub(crate) use chunks::{ChunkCount, ConditionCount};
pub(crate) use chunks::{ChunkHealth, chunk_health, condition_name};
pub(crate) use client::{ClientSetup, is_for_administrator};
pub(crate) use copies::{Chunk, Copy, chunks};
pub(crate) use credentials::{admin_key, of_clients as client_credentials};
pub(crate) use disks::{DiskHealth, disk_state, probe_server};
pub(crate) use event_paths::{EventPaths, LOOKUP_TIMEOUT};
pub(crate) use health::{Finding, Severity, findings};
pub(crate) use locks::{Lock, locks};
pub(crate) use mooseng_admin::{Masters, is_at_or_below};
pub(crate) use mooseng_env::in_parallel;
pub(crate) use mooseng_tree::mount::is_on_mount;
pub(crate) use names::{File, find_names, moved_directories};
pub(crate) use paths::{OnLocalPath, from_root};
pub(crate) use regions::{RegionSettings, RegionStatus, region_status};
pub(crate) use scans::call_scan;
pub(crate) use status::{ClusterStatus, Master, Server, cluster_status, quick_status, replies};

/// The values of `--transport`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum Transport {
    /// The protocol of the daemons, in which both sides prove their key
    #[default]
    Frames,
    /// gRPC, with a short-lived token for each call
    Grpc,
}

fn client(addresses: Vec<String>, credentials: Credentials) -> Masters {
    Masters::new(addresses, credentials)
        .on_leader_wait(|| Box::new(Progress::new("waiting for a leader", "")))
}

/// The masters at these addresses, called with the administrator's key.
pub(crate) fn masters_at(addresses: Vec<String>, key: PrincipalKey) -> Masters {
    client(addresses, Credentials::key(Role::Admin, key))
}

/// The masters that the command line names, for the root cell whatever `--cell` selects.
pub(crate) fn masters(target: &Target) -> anyhow::Result<Masters> {
    let addresses = if target.master.is_empty() {
        known_masters(target)?
    } else {
        address::parse_list(&target.master, MASTER_PORT)
            .map_err(|error| Exit::Usage.error(anyhow::anyhow!("--master: {error}")))?
    };
    let mut masters = client(addresses, credentials::of(target)?);
    if !masters.is_administrator() {
        masters = masters.with_admin_remedy(&credentials::admin_remedy(target));
    }
    let is_installed = target.master.is_empty() && target.data.is_none();
    if is_installed {
        // This machine may have learned of masters that its configuration lacks. Some addresses may then be outdated.
        let has_grown = known_masters::extend(&mut masters.addresses, Machine::this().remembered());
        if has_grown {
            masters.prefer_responding();
        }
    }
    Ok(masters.over(match target.transport {
        Transport::Frames => mooseng_admin::Transport::Frames,
        Transport::Grpc => mooseng_admin::Transport::Grpc,
    }))
}

/// The masters of the cluster in `--data`, or else those that this machine has joined.
pub(crate) fn known_masters(target: &Target) -> anyhow::Result<Vec<String>> {
    let Some(data) = &target.data else {
        let masters = Machine::this().masters()?;
        if !masters.is_empty() {
            return Ok(masters);
        }
        if let Some(reason) = &target.local_cluster_ignored {
            bail!(
                "no cluster specified, and {DATA_DEFAULT} is not used because {reason}: use --data DIR or --master ADDR,ADDR"
            );
        }
        bail!(
            "no cluster specified: run this command in the directory of `mooseng up`, use --data DIR (or MOOSENG_DATA) or --master ADDR,ADDR, or set this machine up with `mooseng cluster init` or `mooseng join TOKEN --role ROLE`"
        );
    };
    let layout = Layout::load(data)?.with_context(|| {
        format!("{} contains no cluster: create one with `mooseng up --data DIR`", data.display())
    })?;
    Ok(layout.masters.iter().map(|master| master.address.clone()).collect())
}

/// Adds the masters listed in `status`. Its leader comes first, so that calls do not wait for unreachable masters.
pub(crate) fn with_discovered(mut masters: Masters, status: &ClusterStatus) -> Masters {
    masters.addresses.extend(status.addresses());
    masters.addresses.sort();
    masters.addresses.dedup();
    masters.addresses.sort_by_key(|address| status.leader().is_none_or(|leader| leader.address != *address));
    masters
}

/// [`Masters::call_leader`], with the error type of the commands.
pub(crate) fn call_leader<R: Rpc>(masters: &Masters, request: &R) -> anyhow::Result<R::Reply> {
    Ok(masters.call_leader(request)?)
}

/// Sends a request directly to a chunkserver, which an error names.
pub(crate) fn call_server<R: Rpc>(
    masters: &Masters,
    server: &Server,
    request: &R,
) -> anyhow::Result<R::Reply> {
    match masters.call_chunkserver(&server.address, request) {
        Err(Error::Rejected(message)) => bail!("{}: {message}", server.name),
        reply => reply.with_context(|| format!("{} at {}", server.name, server.address)),
    }
}
