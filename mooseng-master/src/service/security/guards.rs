//! Refuses the security changes that would lock nodes out. `--force` skips these checks.

use mooseng_meta::SecurityCommand;
use mooseng_meta::security::{NodeCertificate, NodeId, NodeRole, SharedKey, TlsMode};
use mooseng_protocol::principal::{Principal, Role};

use super::census::{Census, holder};
use super::convert::key_from_wire;

/// The most nodes that a refusal names. The others are only counted.
const NAMED_MAX: usize = 10;

/// Returns why a change is unsafe, and what to do first. `absent` lists the nodes that are not connected.
pub(super) fn check(
    census: &Census<'_>,
    absent: &[String],
    from: &Principal,
    command: &SecurityCommand,
) -> Result<(), String> {
    match command {
        SecurityCommand::SetMode(mode) if *mode == census.state.access().security().mode => Ok(()),
        SecurityCommand::SetMode(TlsMode::Required) => require_tls(census, absent),
        SecurityCommand::SetMode(TlsMode::Off) => switch_off(census),
        SecurityCommand::SetKey { key, is_revoked: true } => revoke_key(census, from, *key),
        SecurityCommand::SetPlaintext { region, is_plaintext: true } => known_region(census, region),
        SecurityCommand::RetireAuthorities { .. } => retire(census, from),
        SecurityCommand::RevokeNode(node) => revoke_node(census, from, node),
        SecurityCommand::SetMode(TlsMode::Optional)
        | SecurityCommand::SetKey { .. }
        | SecurityCommand::SetPlaintext { .. }
        | SecurityCommand::AddAuthority { .. }
        | SecurityCommand::RecordNodes(_)
        | SecurityCommand::ExpireNodes { .. } => Ok(()),
    }
}

/// Fails if there are any `nodes`, with a message that lists them between the problem and the remedy.
fn require_none(nodes: impl IntoIterator<Item = String>, problem: &str, remedy: &str) -> Result<(), String> {
    let mut nodes: Vec<String> = nodes.into_iter().collect();
    nodes.sort_unstable();
    nodes.dedup();
    let (named, more) = nodes.split_at(nodes.len().min(NAMED_MAX));
    let more = if more.is_empty() { String::new() } else { format!("; and {} more", more.len()) };
    if named.is_empty() { Ok(()) } else { Err(format!("{problem}: {}{more}. {remedy}", named.join("; "))) }
}

fn require_tls(census: &Census<'_>, absent: &[String]) -> Result<(), String> {
    if census.state.access().security().mode == TlsMode::Off {
        return Err(
            "TLS is off, so the nodes have no certificates yet: run `mooseng tls set optional` first".into(),
        );
    }
    let wait = "They switch within seconds of `mooseng tls set optional`: retry";
    require_none(
        absent.iter().cloned(),
        "these nodes are not connected and may lack certificates",
        "Start or remove them",
    )?;
    require_none(census.plaintext_peers(), "these nodes still use plaintext", wait)?;
    require_none(census.uncertified_servers(), "these nodes have no certificate", wait)
}

fn switch_off(census: &Census<'_>) -> Result<(), String> {
    let exports = census.state.access().exports().map(|export| export.name.to_string());
    require_none(exports, "these exports need TLS", "Remove them first")?;
    let security = census.state.access().security();
    let keys = security.revoked_keys.iter().map(|key| key.name().to_owned());
    require_none(keys, "without TLS, nodes need these revoked shared keys", "Allow them first")?;
    let is_keyless = |certificate: &&NodeCertificate| {
        census.validity(certificate).is_accepted() && !security.can_enrol(certificate)
    };
    let keyless = census.certificates().filter(is_keyless).map(holder);
    require_none(
        keyless,
        "these nodes have a certificate and no shared key",
        "Give them keys and revoke their certificates",
    )
}

fn revoke_key(census: &Census<'_>, from: &Principal, key: SharedKey) -> Result<(), String> {
    let name = key.name();
    let security = census.state.access().security();
    let uses_key = |peer: &Principal| key_from_wire(peer.credential.shared_key) == Some(key);
    match key {
        _ if security.revoked_keys.contains(&key) => Ok(()),
        _ if uses_key(from) => Err(format!(
            "this request uses the {name} key: create a certificate with `mooseng cert issue NAME --role admin --output FILE`, and repeat the request with --cert-file FILE"
        )),
        _ if security.mode == TlsMode::Off => {
            Err(format!("TLS is off, so nodes need the {name} key: run `mooseng tls set optional` first"))
        }
        SharedKey::Admin => Ok(()),
        SharedKey::Client => {
            let clients = census.peers().filter(|peer| peer.role == Role::Client && uses_key(peer));
            let remedy = "Remount them with certificates from `mooseng join --renew TOKEN` or `mooseng cert issue NAME --role client --output FILE`";
            require_none(clients.map(ToString::to_string), "these clients use the client key", remedy)
        }
        SharedKey::Server => {
            let lacking = census.uncertified_servers().into_iter().chain(census.outdated_servers());
            require_none(
                lacking,
                "these servers may still need the server key",
                "Start them, and wait until they have enrolled",
            )
        }
    }
}

fn known_region(census: &Census<'_>, region: &str) -> Result<(), String> {
    let state = census.state;
    let regions = census.state.regions();
    let masters =
        census.root.members().members.iter().map(|member| regions.of_master(member.id.number()).to_owned());
    let mut known: Vec<String> =
        regions.layout.regions.iter().map(|region| region.name.to_string()).collect();
    known.extend(masters.chain(state.servers().into_iter().map(|server| server.place.region)));
    if region.is_empty() || known.iter().any(|name| name == region) {
        return Ok(());
    }
    known.retain(|name| !name.is_empty());
    let problem = format!("there is no region {region:?}");
    // This fails with the list of regions if there are any.
    require_none(known, &format!("{problem}; the regions are"), "Check the name")?;
    Err(format!("{problem}: no master or chunkserver has a region"))
}

fn retire(census: &Census<'_>, from: &Principal) -> Result<(), String> {
    // The newest authority comes first, and is the one that stays.
    let old = census.authorities.get(1..).unwrap_or_default();
    if from.credential.certificate.as_ref().is_some_and(|certificate| old.contains(&certificate.authority)) {
        return Err("this request uses a certificate of an old authority: renew or replace it first".into());
    }
    let is_stranded = |certificate: &&NodeCertificate| {
        old.contains(&certificate.authority)
            && census.validity(certificate).is_accepted()
            && census.is_needed(certificate)
    };
    let remedy = "Running nodes renew within seconds. Start the others, or revoke their certificates";
    require_none(
        census.certificates().filter(is_stranded).map(holder),
        "an old authority still vouches for",
        remedy,
    )?;
    let outdated = if old.is_empty() { Default::default() } else { census.outdated_servers() };
    require_none(outdated, "these servers have not confirmed the current policy", "Start them, and retry")
}

fn revoke_node(census: &Census<'_>, from: &Principal, node: &NodeId) -> Result<(), String> {
    if from.node_id() == Some(*node) {
        return Err("this request uses that certificate: repeat it with another credential".into());
    }
    let Some(certificate) = census.state.access().node_certificates().get(node) else {
        return Err("no certificate of this node is known: see mooseng cert list".into());
    };
    // A master that was reinstalled under its name has a newer record.
    let is_replaced = census.certificates().any(|other| {
        other.role == certificate.role
            && other.name == certificate.name
            && other.supersedes(certificate)
            && census.validity(other).is_accepted()
    });
    let is_voter =
        census.root.members().members.iter().any(|member| member.voter && member.name == certificate.name);
    // A voter still needs this certificate if it is connected with it, or has no newer one.
    if certificate.role == NodeRole::Master && is_voter && (census.is_connected(node) || !is_replaced) {
        return Err(format!(
            "{} is a voter: run `mooseng cluster remove-master NAME` first",
            holder(certificate)
        ));
    }
    Ok(())
}
