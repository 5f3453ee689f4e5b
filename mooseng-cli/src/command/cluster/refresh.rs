//! `mooseng cluster refresh`: writes the current masters into this machine's configuration files, and updates
//! its client certificate and its CA file.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::text;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use serde::Serialize;

use crate::admin::provision;
use crate::exit::Exit;
use crate::machine::master_list::master_addresses;
use crate::machine::{Machine, edit, files};
use crate::{Target, admin, output};

#[derive(Debug, Args)]
pub(crate) struct RefreshArgs {
    /// Update only the client certificate, the CA file and the remembered masters, and leave the configurations as they are
    #[arg(long)]
    certificates: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Refreshed {
    masters: Vec<String>,
    changed: Vec<String>,
}

pub(super) fn run(target: &Target, args: &RefreshArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    if status.leader().is_none() {
        let error = anyhow!("there is no leader to name the masters: see `mooseng status`");
        return Err(Exit::NoLeader.error(error));
    }
    let members = status.masters.iter().filter(|master| master.role != "removed");
    let peer = |master: &admin::Master| pb::JoinPeer {
        id: master.id,
        name: master.name.clone(),
        address: master.address.clone(),
    };
    // The map sorts the masters by number, and merges two incarnations of one.
    let peers: BTreeMap<u64, pb::JoinPeer> = members.map(|master| (master.id, peer(master))).collect();
    let peers: Vec<_> = peers.into_values().collect();
    let machine = Machine::this();
    ensure!(machine.config(Role::Client).exists(), "this machine is not set up: see `mooseng join --help`");
    let detours = detours(&machine.masters()?, &peers, &admin::replies(&masters)?);
    let mut changes = Vec::new();
    for role in [Role::Client, Role::Chunkserver, Role::Master] {
        let Some(config) = machine.configured(role)? else { continue };
        let path = machine.config(role);
        let shown = output::path(&machine.config(role));
        let is_ours = config.cluster_id.eq_ignore_ascii_case(&status.cluster_id);
        ensure!(is_ours, "{shown} does not name the cluster {}", status.cluster_id);
        // A master's file must list that master, so the file of a removed one stays as it is.
        let is_removed_master = role == Role::Master && !peers.iter().any(|peer| peer.id == config.id);
        if args.certificates || is_removed_master {
            continue;
        }
        let old = text::read(&path, FILE_BYTES_MAX).with_context(|| format!("read {shown}"))?;
        let new = edit::with_members(&old, role, &peers, &detours)
            .with_context(|| format!("set the masters in {shown} by hand"))?;
        if new != old {
            changes.push((path, new));
        }
    }
    for (path, text) in &changes {
        files::replace(path, text)?;
    }
    let mut changed: Vec<_> = changes.into_iter().map(|(path, _)| path).collect();
    let addresses = master_addresses(&peers, &detours);
    machine.remember(&addresses)?;
    let client = machine.configured_certificate(Role::Client)?;
    if client.exists() {
        if provision::write_authorities(&masters, &machine.authorities())? {
            changed.push(machine.authorities());
        }

        if provision::renew_client(&client, &addresses)? {
            changed.push(client);
        }
    }
    let refreshed = Refreshed {
        masters: addresses,
        changed: changed.iter().map(|path| output::json_path(path)).collect(),
    };
    if args.json {
        output::json(&refreshed)?;
    } else {
        for path in &refreshed.changed {
            output::line(&format!("updated {path}"));
        }
        output::line(&format!("this machine knows the masters {}", refreshed.masters.join(", ")));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the `configured` addresses to keep although no member has them as its first: those through which this machine
/// reaches a member, as from behind NAT.
fn detours(
    configured: &[String],
    members: &[pb::JoinPeer],
    replies: &[(String, pb::ClusterStatusReply)],
) -> Vec<String> {
    let master_at = |address: &str| {
        replies.iter().find(|(from, _)| from == address).map(|(_, reply)| reply.master_number)
    };
    let is_member = |id| members.iter().any(|member| member.id == id);
    let mut detours = configured.to_vec();
    detours.retain(|address| members.iter().all(|member| member.address != *address));
    let has_working_detour = detours.iter().any(|address| master_at(address).is_some_and(is_member));
    // An address without a reply belongs to a former master, or is the only way to a member that is down. It is kept
    // only if this machine needs detours at all, and some member does not reply at its own address.
    let may_lack_a_path =
        has_working_detour && members.iter().any(|member| master_at(&member.address).is_none());
    detours.retain(|address| master_at(address).map_or(may_lack_a_path, is_member));
    detours
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_may_lead_to_a_member_are_kept() {
        let members = [1, 2].map(|id| pb::JoinPeer { id, name: String::new(), address: format!("own:{id}") });
        let configured = ["nat:1", "nat:2", "own:1", "old:3"].map(String::from);
        let kept = |replying: &[(&str, u64)]| {
            let reply = |master_number| pb::ClusterStatusReply { master_number, ..Default::default() };
            let replies: Vec<_> =
                replying.iter().map(|(address, id)| ((*address).to_owned(), reply(*id))).collect();
            detours(&configured, &members, &replies)
        };
        assert_eq!(kept(&[("nat:1", 1), ("old:3", 3)]), ["nat:1", "nat:2"]);
        assert_eq!(kept(&[("nat:1", 1), ("own:1", 1), ("own:2", 2)]), ["nat:1"]);
        assert!(kept(&[("own:1", 1)]).is_empty());
    }
}
