//! Validates the administrators' security requests, and turns them into commands.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::security::{
    AUTHORITIES_MAX, AUTHORITY_BYTES_MAX, NAME_BYTES_MAX, NodeId, PLAINTEXT_REGIONS_MAX, REVOKED_NODES_MAX,
    Security, TlsMode,
};
use mooseng_meta::{MetaState, SecurityCommand};
use mooseng_protocol::convert::id16;
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, AuthorityInfo, Identity, PkiError, Subject};
use mooseng_types::{CellId, ExportId, FormatVersion, FsError, time};

use super::census::{Census, holder};
use super::{convert, guards, status};
use crate::group::{Groups, Now, Proposal, Ticket};
use crate::service::action::{Action, Context, SecurityReply, respond};
use crate::service::decoding::{at_most, decode, rejected, require_version};
use crate::service::overview::Overview;

/// Replies to a security request, or returns the command to propose.
pub(crate) fn dispatch(
    view: Overview<'_>,
    groups: &mut Groups,
    now: Now,
    from: &Principal,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    let root = groups.root();
    root.must_serve_reads(now.mono)?;
    let census = Census::new(view.cluster, root, now);
    if kind == pb::GetSecurityRequest::KIND {
        return respond(&status::status(&census, root.state().access().security(), from.role == Role::Admin));
    }
    if root.state().settings().is_none() {
        return Err(CallError::Unavailable { message: "the cluster is not bootstrapped yet".into() });
    }
    require_version(root.state(), FormatVersion::SECURITY, "TLS and certificates")?;
    match kind {
        pb::ListCertificatesRequest::KIND => {
            respond(&status::list(&census, &decode::<pb::ListCertificatesRequest>(body)?.after)?)
        }
        pb::IssueCertificateRequest::KIND => issue(&census, decode(body)?),
        pb::RevokeCertificateRequest::KIND => revoke(&census, from, &decode(body)?),
        pb::ChangeSecurityRequest::KIND => change(view, groups, now, from, decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn propose(command: SecurityCommand, reply: SecurityReply) -> Result<Action, CallError> {
    let command = Box::new(command.into());
    let context = Context::Security(Box::new(reply));
    Ok(Action::Propose { cell: CellId::ROOT, request: None, command, context })
}

fn unusable(error: PkiError) -> CallError {
    CallError::Rejected { message: error.to_string() }
}

fn unsafe_change(why: String) -> CallError {
    CallError::Rejected { message: format!("{why}, or use --force") }
}

fn change(
    view: Overview<'_>,
    groups: &mut Groups,
    now: Now,
    from: &Principal,
    request: pb::ChangeSecurityRequest,
) -> Result<Action, CallError> {
    let census = Census::new(view.cluster, groups.root(), now);
    let security = census.state.access().security();
    let command = command_for(&census, from, request.change, request.force)?;
    if !request.force {
        let absent = view.survey_cluster(groups, now.mono).missing;
        guards::check(&census, &absent, from, &command).map_err(unsafe_change)?;
    }
    if request.dry_run {
        return respond(&status::status(&census, &preview(security, &command), true));
    }
    // The first policy that asks for TLS must name an authority.
    let needs_authority = matches!(command, SecurityCommand::SetMode(mode) if mode != TlsMode::Off);
    if needs_authority
        && security.authorities.is_empty()
        && view.cluster.registry.credentials.has_cluster_key()
    {
        let command = new_authority(&census, &pb::NewAuthority::default(), false)?.into();
        groups.root_mut().enqueue(Proposal::own(command, Ticket::UNAWAITED));
    }
    propose(command, SecurityReply::Status)
}

/// Returns the command for a change. Refuses an invalid change, with or without `force`; `guards` has the checks that
/// `force` skips.
fn command_for(
    census: &Census<'_>,
    from: &Principal,
    change: Option<Change>,
    force: bool,
) -> Result<SecurityCommand, CallError> {
    let security = census.state.access().security();
    let unknown = |what: &str| CallError::Rejected { message: format!("the request names no known {what}") };
    let set_key = |key: i32, is_revoked| {
        let key = pb::SharedKey::try_from(key).ok().and_then(convert::key_from_wire);
        key.map(|key| SecurityCommand::SetKey { key, is_revoked }).ok_or_else(|| unknown("shared key"))
    };
    match change.ok_or_else(|| unknown("change"))? {
        Change::Mode(mode) => convert::mode_from_wire(mode).map(SecurityCommand::SetMode).ok_or_else(|| unknown("mode")),
        Change::AddPlaintextRegion(region) => {
            at_most(region.len(), NAME_BYTES_MAX, "region")?;
            let regions = &security.plaintext_regions;
            if regions.len() >= PLAINTEXT_REGIONS_MAX && !regions.contains(&region) {
                return rejected(format!("there are {PLAINTEXT_REGIONS_MAX} plaintext regions already"));
            }
            Ok(SecurityCommand::SetPlaintext { region, is_plaintext: true })
        }
        Change::RemovePlaintextRegion(region) => {
            at_most(region.len(), NAME_BYTES_MAX, "region")?;
            // Accepting a misspelt name would leave the region's traffic in plaintext unnoticed.
            if !security.plaintext_regions.contains(&region) {
                return rejected(format!("{region:?} is not a plaintext region: see mooseng tls status"));
            }
            Ok(SecurityCommand::SetPlaintext { region, is_plaintext: false })
        }
        Change::RevokeKey(key) => set_key(key, true),
        Change::AllowKey(key) => set_key(key, false),
        Change::RotateAuthority(new) if !new.key_pem.is_empty() && !from.is_encrypted() => rejected(
            "this connection is not encrypted, so the key may have been exposed: run `mooseng tls set optional`, and import a new key"
                .into(),
        ),
        Change::RotateAuthority(new) => new_authority(census, &new, force),
        Change::RetireAuthorities(true) => Ok(SecurityCommand::RetireAuthorities { keep: security.issuer() }),
        Change::RetireAuthorities(false) => Err(unknown("change")),
    }
}

/// Generates or imports an authority. The current one cross-signs it, for nodes that have not learnt of it yet.
fn new_authority(
    census: &Census<'_>,
    new: &pb::NewAuthority,
    force: bool,
) -> Result<SecurityCommand, CallError> {
    let cluster = census.cluster;
    let security = census.state.access().security();
    let now = census.now.wall;
    if security.authorities.len() >= AUTHORITIES_MAX {
        return rejected(format!(
            "{AUTHORITIES_MAX} certificate authorities are trusted already: retire the old ones first"
        ));
    }
    at_most(new.certificate_pem.len() + new.key_pem.len(), AUTHORITY_BYTES_MAX, "rotate_authority")?;
    let mut authority = match (new.certificate_pem.is_empty(), new.key_pem.is_empty()) {
        (true, true) => tls::Authority::generate(cluster.config.cluster, now).map_err(unusable)?,
        (false, false) => {
            tls::Authority::import(&new.certificate_pem, &new.key_pem, now).map_err(unusable)?
        }
        _ => return rejected("give both the certificate and the key of the authority, or neither".into()),
    };
    if security.authorities.iter().any(|known| known.certificate == authority.certificate()) {
        return rejected("this certificate authority is trusted already".into());
    }
    match cluster.registry.credentials.issuer(security) {
        Some(Ok(current)) => authority = current.cross_sign(authority, now).map_err(unusable)?,
        Some(Err(_)) if !force => {
            let why = "the current authority's key was stored under another cluster key, so no node would trust its \
                       successor: restore that cluster key";
            return Err(unsafe_change(why.into()));
        }
        Some(Err(_)) | None => {}
    }
    match cluster.registry.credentials.seal(&authority).transpose().map_err(unusable)? {
        Some(authority) => Ok(SecurityCommand::AddAuthority { authority, after: security.issuer() }),
        None => rejected("this master cannot store a certificate authority".into()),
    }
}

/// Returns the policy that a dry run shows.
fn preview(security: &Security, command: &SecurityCommand) -> Security {
    let mut next = security.clone();
    match command.clone() {
        SecurityCommand::SetMode(mode) => next.mode = mode,
        SecurityCommand::SetPlaintext { region, is_plaintext: true } => {
            _ = next.plaintext_regions.insert(region)
        }
        SecurityCommand::SetPlaintext { region, .. } => _ = next.plaintext_regions.remove(&region),
        SecurityCommand::SetKey { key, is_revoked: true } => _ = next.revoked_keys.insert(key),
        SecurityCommand::SetKey { key, .. } => _ = next.revoked_keys.remove(&key),
        SecurityCommand::AddAuthority { authority, .. } => next.authorities.insert(0, authority),
        SecurityCommand::RetireAuthorities { .. } => next.authorities.truncate(1),
        SecurityCommand::RecordNodes(_)
        | SecurityCommand::RevokeNode(_)
        | SecurityCommand::ExpireNodes { .. } => {}
    }
    next
}

fn issue(census: &Census<'_>, certificate_request: pb::IssueCertificateRequest) -> Result<Action, CallError> {
    let cluster = census.cluster;
    let state = census.state;
    let role = match convert::role_named(&certificate_request.role) {
        Some(Role::Master) => return rejected("a master issues its own certificate".into()),
        Some(role) => role,
        None => return rejected("the role must be client, chunkserver or admin".into()),
    };
    if certificate_request.name.is_empty()
        || certificate_request.name.len() > NAME_BYTES_MAX
        || certificate_request.name.chars().any(char::is_control)
    {
        return rejected(format!("the name must have 1 to {NAME_BYTES_MAX} bytes and no control characters"));
    }
    // Export 0 means that the certificate is not confined to an export.
    match role {
        _ if certificate_request.export == 0 => {}
        Role::Client => {}
        // An earlier release would let an export's administrator administer the whole cluster.
        Role::Admin => require_version(state, FormatVersion::INTEGRITY, "administrators of exports")?,
        _ => return rejected("only a client's or an administrator's certificate can name an export".into()),
    }
    if certificate_request.export != 0
        && state.access().export_by_id(ExportId::from_raw(certificate_request.export)).is_none()
    {
        return rejected(format!(
            "there is no export {}: see mooseng export list",
            certificate_request.export
        ));
    }
    let longest = super::certificate_lifetime(cluster, state);
    let lifetime = if certificate_request.lifetime_s == 0 {
        longest
    } else {
        Duration::from_secs(certificate_request.lifetime_s)
    };
    if lifetime > longest {
        return rejected(format!(
            "the lifetime exceeds the setting certificate_lifetime, {}",
            time::show(longest)
        ));
    }
    let request = tls::Request::parse(&certificate_request.request.unwrap_or_default()).map_err(unusable)?;
    must_be_issuable(state, request.node().as_bytes(), role, certificate_request.export)?;
    let cluster = cluster.config.cluster;
    let enrolled_with = pb::SharedKey::None;
    let subject = Subject {
        cluster,
        role,
        name: certificate_request.name,
        export: certificate_request.export,
        enrolled_with,
    };
    let chain = super::issuer(census.cluster, state)?
        .issue(&request, &subject, lifetime, census.now.wall)
        .map_err(unusable)?;
    let row = convert::issued(&Identity::of(&chain).map_err(unusable)?);
    propose(SecurityCommand::RecordNodes(vec![row.clone()]), SecurityReply::Issued(chain, row))
}

/// Refuses a key pair that is revoked, or that already has a certificate with another role or export. The state has one
/// record for each key pair, which could not describe both certificates.
pub(in crate::service) fn must_be_issuable(
    state: &MetaState,
    node: &NodeId,
    role: Role,
    export: u32,
) -> Result<(), CallError> {
    if state.access().security().revoked_nodes.contains_key(node) {
        return rejected(format!("node {} is revoked: use a new key pair", convert::shown(node)));
    }
    match state.access().node_certificates().get(node) {
        Some(known) if (known.role, known.export) != (convert::node_role(role), export) => {
            rejected(format!("this key pair belongs to {}: use a new one", holder(known)))
        }
        _ => Ok(()),
    }
}

fn revoke(
    census: &Census<'_>,
    from: &Principal,
    request: &pb::RevokeCertificateRequest,
) -> Result<Action, CallError> {
    let node = id16(&request.node, "node")?;
    let command = SecurityCommand::RevokeNode(node);
    let revoked = &census.state.access().security().revoked_nodes;
    if revoked.contains_key(&node) {
        return respond(&status::revoked(census, &node));
    }
    if revoked.len() >= REVOKED_NODES_MAX {
        return rejected(format!(
            "{REVOKED_NODES_MAX} nodes are revoked already: rotate and retire the certificate authority, which drops earlier revocations"
        ));
    }
    if !request.force {
        guards::check(census, &[], from, &command).map_err(unsafe_change)?;
    }
    if request.dry_run {
        respond(&status::revoked(census, &node))
    } else {
        propose(command, SecurityReply::Revoked(node))
    }
}

/// Explains why the state refused a command that the leader had accepted.
pub(crate) fn not_applied(error: FsError) -> CallError {
    let message = match error {
        FsError::Exists => "the certificate authorities have changed meanwhile: see mooseng tls status",
        FsError::NoSpace => "too many certificates or revocations are stored: see mooseng cert list",
        other => return other.into(),
    };
    CallError::Rejected { message: message.into() }
}

/// Returns the subject and the message of a command's event.
pub(crate) fn describe(state: &MetaState, command: &SecurityCommand) -> Option<(String, String)> {
    let (subject, message) = match command {
        SecurityCommand::SetMode(mode) => ("tls", format!("the TLS mode was set to {}", mode.name())),
        SecurityCommand::SetPlaintext { region, is_plaintext } => {
            let nodes = if region.is_empty() {
                "the nodes without a region".into()
            } else {
                format!("region {region}")
            };
            (
                "tls",
                format!("plaintext was {} for {nodes}", if *is_plaintext { "allowed" } else { "forbidden" }),
            )
        }
        SecurityCommand::SetKey { key, is_revoked } => {
            ("key", format!("the {} key was {}", key.name(), if *is_revoked { "revoked" } else { "allowed" }))
        }
        SecurityCommand::AddAuthority { authority, .. } => (
            "tls",
            format!(
                "certificate authority {} was added",
                AuthorityInfo::of(&authority.certificate).ok()?.subject
            ),
        ),
        SecurityCommand::RetireAuthorities { .. } => {
            ("tls", "the old certificate authorities were retired".into())
        }
        SecurityCommand::RecordNodes(nodes) => {
            let node = nodes.first()?;
            let export = state
                .access()
                .export_by_id(ExportId::from_raw(node.export))
                .map(|export| format!(" for export {}", export.name));
            (
                "certificate",
                format!("a certificate was issued to {}{}", holder(node), export.unwrap_or_default()),
            )
        }
        SecurityCommand::RevokeNode(node) => {
            let who = state
                .access()
                .node_certificates()
                .get(node)
                .map_or_else(|| format!("node {}", convert::shown(node)), holder);
            ("certificate", format!("the certificate of {who} was revoked"))
        }
        SecurityCommand::ExpireNodes { .. } => return None,
    };
    Some((subject.into(), message))
}
