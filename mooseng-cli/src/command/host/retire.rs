//! `mooseng host retire`: drains a host, removes its roles and revokes its certificates.
//!
//! The command keeps no state. Each run finds what is left of the host, so it continues an interrupted one.

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::{IdentityFile, NodeId};
use serde::Serialize;

use super::checks::{self, led_status};
use super::poll;
use super::selection::{Daemon, Selection};
use crate::admin::security::{self, Certificate};
use crate::admin::{self, Cells, Masters};
use crate::command::cluster::members::transfer_leadership;
use crate::command::confirm::confirm;
use crate::command::server::drain;
use crate::machine::GATEWAY;
use crate::machine::Machine;
use crate::machine::service::Service;
use crate::{Target, output};

/// How long a step is retried while the leaders learn of the one before.
const SETTLE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct RetireArgs {
    /// Name or address of the host; or the name or ADDRESS:PORT of a daemon, or id:DIGITS of a certificate
    #[arg(value_name = "HOST", required = true, value_parser = NonEmptyStringValueParser::new())]
    names: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Check the cluster and show the plan, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    dry_run: bool,
    #[serde(flatten)]
    host: &'a Selection,
}

pub(super) fn run(target: &Target, args: &RetireArgs) -> anyhow::Result<()> {
    let masters = admin::masters(target)?;
    let masters = admin::with_discovered(masters.clone(), &led_status(&masters)?);
    let status = led_status(&masters)?;
    let policy = security::status(&masters)?;
    let certificates = if policy.is_available { security::certificates(&masters)? } else { Vec::new() };
    let mut host = Selection::of(&args.names, &Daemon::all(&status, &certificates), &certificates)?;
    let cells = Cells::of(&masters)?;
    let notes = checks::check(&cells, &host).context("nothing was changed")?;
    // These revocations are dry runs, which find a refusal before anything changes.
    host.certificates
        .iter()
        .try_for_each(|certificate| revoke(&masters, certificate, true))
        .context("nothing was changed")?;
    let local = if target.data.is_none() { local_roles(&host, &status.cluster_id) } else { Vec::new() };
    host.notes.extend([notes, remains(&host, &policy, &local)].concat());
    host.notes.extend(gateway_note(&masters, &host, &local)?);
    let say = |text: &str| {
        if !args.json {
            output::line(text)
        }
    };
    for daemon in &host.daemons {
        say(&format!("remove the {} {} at {}", daemon.role, output::name(&daemon.name), daemon.address));
    }
    for certificate in &host.certificates {
        say(&format!(
            "revoke the {} certificate {} of {}",
            certificate.role,
            certificate.id,
            output::name(&certificate.name)
        ));
    }
    let name = args.names.join(", ");
    if host.daemons.is_empty() && host.certificates.is_empty() {
        say(&format!("{name} is retired already"));
    } else if args.dry_run {
        say("dry run: nothing was changed");
    } else {
        if !args.yes {
            confirm(&format!("retire {name}"), "a retired host can only join again as a new one")?;
        }
        retire(&cells, &host, &local)
            .context("the host is not retired yet; repeat the command to continue")?;
        for certificate in &mut host.certificates {
            certificate.state = "revoked".into();
        }
        say(&format!("retired {name}"));
    }
    if args.json {
        return output::json(&Report { dry_run: args.dry_run, host: &host });
    }
    for note in &host.notes {
        output::note(note);
    }
    Ok(())
}

/// Returns the roles of this machine that are among the retired ones.
fn local_roles(host: &Selection, cluster_id: &str) -> Vec<Role> {
    let machine = Machine::this();
    // A role is retired if it belongs to this cluster, and its address or its certificate is among the host's.
    let is_local = |role: Role| {
        let config = machine
            .configured(role)
            .ok()?
            .filter(|configured| configured.cluster_id.eq_ignore_ascii_case(cluster_id))?;
        if host.with_role(role).any(|daemon| daemon.address == config.address()) {
            return Some(role);
        }
        let path = machine.configured_certificate(role).ok()?;
        let identity = IdentityFile::load(&path).ok().flatten()?;
        let id = identity.key.node().to_string();
        host.certificates.iter().any(|certificate| certificate.id == id).then_some(role)
    };
    [Role::Client, Role::Chunkserver, Role::Master].into_iter().filter_map(is_local).collect()
}

/// Says what to do about the host's S3 gateway, if it has one.
fn gateway_note(masters: &Masters, host: &Selection, local: &[Role]) -> anyhow::Result<Option<String>> {
    let has_gateway = admin::sessions(masters)?.iter().any(|session| {
        mooseng_protocol::s3::is_gateway_session(&session.name)
            && host.certificates.iter().any(|certificate| certificate.id == session.certificate)
    });
    let stop =
        if local.contains(&Role::Client) { "" } else { "run `systemctl disable --now mooseng-s3` there, " };
    Ok(has_gateway.then(|| format!("the host has an S3 gateway: {stop}take it out of the load balancer, and erase /var/lib/mooseng/s3")))
}

/// Says what a retired host still has.
fn remains(host: &Selection, policy: &security::Security, local: &[Role]) -> Vec<String> {
    let had = |role: Role| {
        host.with_role(role).next().is_some()
            || host.certificates.iter().any(|certificate| certificate.role == role.name())
    };
    let has_key = |key| host.certificates.iter().any(|certificate| certificate.enrolled_with == Some(key));
    let units: Vec<_> = [Role::Master, Role::Chunkserver]
        .into_iter()
        .filter(|role| had(*role) && !local.contains(role))
        .map(|role| format!("mooseng-{role}"))
        .collect();
    let stop = format!("switch the host off, or run there: systemctl disable --now {}", units.join(" "));
    [
        (!units.is_empty(), stop.as_str()),
        (had(Role::Master) || has_key("server") || (had(Role::Chunkserver) && policy.mode == "off"), "the host still has the cluster key, which gives full control of the cluster, and a master also the metadata and the CA's key: erase /etc/mooseng and /var/lib/mooseng there, or treat it as compromised (security.md in the manual)"),
        (has_key("client") && !policy.revoked_keys.contains(&"client"), "the host can still mount with the shared client key: erase it there, or run `mooseng key revoke client`"),
        (had(Role::Chunkserver), "its disks may still hold file data, unencrypted"),
    ].into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()).collect()
}

fn retire(cells: &Cells, host: &Selection, local: &[Role]) -> anyhow::Result<()> {
    let mut root = cells.chosen();
    // Revokes the certificates of a role, and stops its daemon if that is on this machine.
    let cut_off = |root: &Masters, role: Role| {
        for certificate in host.certificates.iter().filter(|certificate| certificate.role == role.name()) {
            revoke(root, certificate, false)?;
        }
        if local.contains(&role) { Service::disable(&Machine::this(), role.name()) } else { Ok(()) }
    };
    let mut servers = led_status(&root)?.servers;
    servers.retain(|server| host.has(Role::Chunkserver, server.id.into()));
    for server in servers.iter().filter(|server| server.mode != "draining") {
        admin::call_leader(&root, &checks::drain_request(server.id, false))?;
    }
    for server in &servers {
        drain::wait(&root, server.id)?;
    }
    // The drain may have taken hours.
    checks::check_mounts(&root, host)?;
    if local.contains(&Role::Client) {
        Service::disable(&Machine::this(), GATEWAY)?;
    }
    cut_off(&root, Role::Client)?;
    cut_off(&root, Role::Chunkserver)?;
    for server in &servers {
        // The leader refuses until the server counts as down. Without TLS, only its operator can bring that about.
        poll(SETTLE_MAX, || admin::call_leader(&root, &pb::ForgetServerRequest { server: server.id }))?;
    }
    if host.with_role(Role::Master).next().is_some() {
        // The list starts with the root cell, so that cell loses the masters last.
        for cell in cells.covered().into_iter().rev() {
            poll(SETTLE_MAX, || remove_masters(&cells.masters(cell), host))?;
        }
    }
    root.addresses.retain(|address| host.daemons.iter().all(|daemon| daemon.address != *address));
    cut_off(&root, Role::Master)
}

/// Removes the host's masters from one cell.
fn remove_masters(masters: &Masters, host: &Selection) -> anyhow::Result<()> {
    let status = led_status(masters)?;
    let masters = admin::with_discovered(masters.clone(), &status);
    let members = status.masters.iter().filter(|master| master.role != "removed");
    let (mut leaving, staying): (Vec<_>, Vec<_>) =
        members.partition(|member| host.has(Role::Master, member.id));
    if leaving.iter().any(|master| master.role == "leader") {
        let Some(successor) = staying
            .iter()
            .filter(|master| master.role == "follower")
            .max_by_key(|master| master.applied_index)
        else {
            bail!("no other voter of {} responds", masters.cell_name());
        };
        transfer_leadership(&masters, &format!("id:{}", successor.id), false)?;
    }
    // The unreachable masters are removed first.
    leaving.sort_by_key(|master| master.role != "unreachable");
    for master in leaving {
        admin::call_leader(
            &masters,
            &pb::RemoveMasterRequest { master: format!("id:{}", master.id), dry_run: false },
        )?;
    }
    Ok(())
}

fn revoke(masters: &Masters, certificate: &Certificate, dry_run: bool) -> anyhow::Result<()> {
    let node =
        NodeId::parse(&certificate.id).context("the leader lists an invalid id")?.as_bytes().to_vec().into();
    // The dry run takes place while a master still votes, and the leader refuses a voter's certificate without `force`.
    admin::call_leader(masters, &pb::RevokeCertificateRequest { node, force: dry_run, dry_run }).map(drop)
}
