//! Join tokens: their administration, and the requests of machines that present one.
//!
//! A join request arrives on an unauthenticated connection. Until it has proved its token, its sender learns nothing,
//! not even who leads. Keys are released only after the use of the token is committed.

mod certificates;

use bytes::Bytes;
use mooseng_meta::join_token::{JOIN_HOST_MAX, JOIN_TOKENS_MAX, JOIN_USES_MAX};
use mooseng_meta::security::{SharedKey, TlsMode};
use mooseng_meta::{JoinToken, Member, MetaState, TokenCommand, TokenUse};
use mooseng_protocol::join::{Application, Issuer, Roles};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, s3, schema};
use mooseng_types::{ExportId, FormatVersion, FsError, TimeNs};
use prost::Message as _;

use super::action::{Action, Context, TokenReply, respond};
use super::cluster::Cluster;
use super::decoding::{decode, rejected, require_version};
use crate::group::{Group, Now};

/// The longest life of a token.
const TTL_MAX_S: u64 = 30 * 24 * 3600;
/// The number of machines named in a token's status.
const HOSTS_LISTED: usize = 8;
const REMEDY: &str = "create a new one with `mooseng cluster token` on a master";

/// Replies to an administrator's request, or returns the command to propose.
pub(super) fn dispatch(
    group: &Group,
    now: Now,
    from: &Principal,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    require_version(group.state(), FormatVersion::OPERATIONS, "join tokens")?;
    let (id, command) = match kind {
        pb::ListJoinTokensRequest::KIND => {
            let mut tokens = group.state().access().join_tokens();
            tokens.sort_by_key(|token| token.created);
            let tokens = tokens.iter().map(|token| status(token, now.wall)).collect();
            return respond(&pb::ListJoinTokensReply { tokens });
        }
        pb::CreateJoinTokenRequest::KIND => {
            let token = new_token(&decode(body)?, now.wall)?;
            check_export(group.state(), token.export)?;
            (token.id, TokenCommand::Create(token))
        }
        pb::RevokeJoinTokenRequest::KIND => {
            let id = decode::<pb::RevokeJoinTokenRequest>(body)?.id;
            if group.state().access().join_token(id).is_none() {
                return rejected(format!("there is no token {id:016x}: mooseng cluster token list"));
            }
            (id, TokenCommand::Revoke { id })
        }
        kind => return rejected(format!("a master does not serve {kind:#x}")),
    };
    let with_secret = kind == pb::CreateJoinTokenRequest::KIND && from.is_encrypted();
    let command = Box::new(command.into());
    let context = Context::JoinToken(TokenReply::Status { id, with_secret });
    Ok(Action::Propose { cell: group.cell(), request: None, command, context })
}

/// Checks the `export` of a new token: 0 for none, `GATEWAY_TOKEN` for an S3 gateway, or the id of an export.
fn check_export(state: &MetaState, export: u32) -> Result<(), CallError> {
    match export {
        0 => Ok(()),
        s3::GATEWAY_TOKEN => require_version(state, FormatVersion::INTEGRITY, "tokens for S3 gateways"),
        _ if state.access().export_by_id(ExportId::from_raw(export)).is_none() => {
            rejected(format!("there is no export {export}: see mooseng export list"))
        }
        _ if state.access().security().mode == TlsMode::Off => {
            rejected("exports need TLS: run `mooseng tls set optional` first".into())
        }
        _ => Ok(()),
    }
}

fn new_token(request: &pb::CreateJoinTokenRequest, now: TimeNs) -> Result<JoinToken, CallError> {
    let Some(roles) = Roles::from_wire(&request.roles) else {
        return rejected("a token needs one or more of the roles master, chunkserver and client".into());
    };
    let is_for_export = request.export != 0 && request.export != s3::GATEWAY_TOKEN;
    if is_for_export && roles.needs_cluster_key() {
        return rejected("a token for an export allows only the role client".into());
    }
    if !(1..=TTL_MAX_S).contains(&request.ttl_s) {
        return rejected("a token lasts from a second to 30 days".into());
    }
    if !(1..=JOIN_USES_MAX).contains(&request.uses) {
        return rejected(format!("a token admits 1 to {JOIN_USES_MAX} machines"));
    }
    Ok(JoinToken {
        id: request.id,
        roles: roles.bits(),
        export: request.export,
        created: now,
        expires: now.plus_ms(request.ttl_s * 1000),
        uses_max: request.uses,
        revoked: false,
        uses: Vec::new(),
    })
}

fn status(token: &JoinToken, now: TimeNs) -> pb::JoinTokenStatus {
    let state = if token.revoked {
        "revoked"
    } else if token.is_used_up() {
        "used"
    } else if token.expires <= now {
        "expired"
    } else {
        "valid"
    };
    let listed = &token.uses[token.uses.len().saturating_sub(HOSTS_LISTED)..];
    pb::JoinTokenStatus {
        id: token.id,
        roles: Roles::from_bits(token.roles.into()).map(Roles::to_wire).unwrap_or_default(),
        state: state.into(),
        created_ns: token.created.raw(),
        expires_ns: token.expires.raw(),
        uses: u32::try_from(token.uses.len()).unwrap_or(u32::MAX),
        uses_max: token.uses_max,
        hosts: listed.iter().map(|used| used.host.clone()).collect(),
        export: token.export,
        secret: Bytes::new(),
    }
}

/// Decides whether the machine with this key may use the token now. Returns its earlier use, if this is a retry.
fn admit<'a>(
    token: &'a JoinToken,
    node_key: &[u8; 32],
    now: TimeNs,
) -> Result<Option<&'a TokenUse>, CallError> {
    let earlier = token.use_by(node_key);
    if token.revoked {
        Err(refusal(FsError::NotPermitted))
    } else if earlier.is_none() && token.is_used_up() {
        Err(refusal(FsError::InUse))
    } else if token.expires <= now {
        rejected(format!("the token has expired: {REMEDY}"))
    } else {
        Ok(earlier)
    }
}

/// Explains why a token command is refused.
pub(super) fn refusal(error: FsError) -> CallError {
    let message = match error {
        FsError::NotFound => format!("the token has expired, or was never registered: {REMEDY}"),
        FsError::NotPermitted => format!("the token was revoked: {REMEDY}"),
        FsError::InUse => format!("the token has already been used: {REMEDY}"),
        FsError::NoSpace => format!("{JOIN_TOKENS_MAX} tokens have not expired yet: revoke some of them"),
        other => return other.into(),
    };
    CallError::Rejected { message }
}

/// Builds the reply to a token command that has been applied.
pub(super) fn reply(
    cluster: &Cluster,
    group: &Group,
    now: Now,
    wanted: &TokenReply,
) -> Result<Vec<u8>, CallError> {
    let token = |id| group.state().access().join_token(id).ok_or_else(|| refusal(FsError::NotFound));
    let issuer = join_issuer(cluster, group.state());
    let (application, certificates) = match wanted {
        TokenReply::Status { id, with_secret } => {
            let token = token(*id)?;
            let roles = if *with_secret { Roles::from_bits(token.roles.into()) } else { None };
            let secret = roles.map(|roles| issuer.secret(*id, roles)).unwrap_or_default();
            return Ok(pb::JoinTokenStatus { secret, ..status(&token, now.wall) }.encode_to_vec());
        }
        TokenReply::Grant(application, certificates) => (application, certificates),
    };
    let token = token(application.token.id)?;
    // The command that was just applied, or an earlier one, must have recorded the use by this machine.
    let used = admit(&token, &application.node_key, now.wall)?.ok_or_else(|| refusal(FsError::InUse))?;
    let peer = |member: &Member| pb::JoinPeer {
        id: member.id.number(),
        name: member.name.clone(),
        address: member.address.clone(),
    };
    // A token for a master also yields the gateway key, since a master could derive that from the cluster key anyway.
    let allows_gateway = token.export == s3::GATEWAY_TOKEN || application.token.roles.has(Role::Master);
    let gateway_key =
        if allows_gateway { cluster.registry.credentials.cluster_key().map(s3::gateway_key) } else { None };
    let grant = schema::JoinGrant {
        gateway_key: gateway_key.map(|key| Bytes::copy_from_slice(&key)).unwrap_or_default(),
        cluster_id: Bytes::copy_from_slice(&cluster.config.cluster.bytes()),
        masters: group.members().members.iter().map(peer).collect(),
        master_id: used.master.into(),
        rtt_max_ms: group.rtt_max().as_millis() as u32,
        certificates: certificates.clone().unwrap_or_default(),
        // A grant without a policy would get shared keys, so one with certificates always has a policy, even an empty
        // one.
        policy: certificates
            .as_ref()
            .map(|_| super::security::policy(cluster, group.state()).unwrap_or_default()),
        ..Default::default()
    };
    tracing::info!(id = format!("{:016x}", token.id), host = ?used.host, roles = %application.wanted, "a machine joins");
    Ok(issuer.seal_current(application, grant)?.encode_to_vec())
}

/// Returns a number above that of every master known here.
fn unused_number(group: &Group, now: Now) -> Result<u16, CallError> {
    let members = group.members().members.iter().map(|member| member.id.number());
    let joining = group.membership().pending_joins(now.mono).map(|request| request.id.number());
    let configured = group.config().peers.iter().map(|peer| peer.id);
    let highest = members.chain(joining).chain(configured).max().unwrap_or(0);
    u16::try_from(highest.saturating_add(1)).or_else(|_| {
        rejected("a master has the number 65535, so none is left: add this master by hand".into())
    })
}

fn join_issuer<'a>(cluster: &'a Cluster, state: &MetaState) -> Issuer<'a> {
    Issuer::new(cluster.tokens.key(), state.access().security().revoked_keys.contains(&SharedKey::Admin))
}

/// Verifies a join request. Returns the command that must be committed first, if any, and what to reply with.
pub(super) fn decide(
    cluster: &mut Cluster,
    group: &Group,
    now: Now,
    body: Bytes,
) -> Result<(Option<TokenCommand>, TokenReply), CallError> {
    let application = join_issuer(cluster, group.state()).verify(&decode(body)?)?;
    let (token, command) = redemption(group, now, &application)?;
    // A gateway token names no real export, so its certificates are confined to none (0).
    let export = if token.export == s3::GATEWAY_TOKEN { 0 } else { token.export };
    let certificates = certificates::certify(cluster, group.state(), &application, export, now.wall)?;
    Ok((command, TokenReply::Grant(Box::new(application), certificates)))
}

/// Returns the token, and the command that records the use; `None` if an earlier request has recorded it.
fn redemption(
    group: &Group,
    now: Now,
    application: &Application,
) -> Result<(JoinToken, Option<TokenCommand>), CallError> {
    group.must_serve_reads(now.mono)?;
    let id = application.token.id;
    let token =
        group.state().access().join_token(id).filter(|token| token.roles == application.token.roles.bits());
    let token = token.ok_or_else(|| refusal(FsError::NotFound))?;
    let is_master = application.wanted.has(Role::Master) && !application.renews;
    // A retry needs no second record, unless it asks for a master and the earlier use reserved no number (0).
    if admit(&token, &application.node_key, now.wall)?.is_some_and(|used| used.master > 0 || !is_master) {
        return Ok((token, None));
    }
    let master = if is_master { unused_number(group, now)? } else { 0 };
    let host = application.host[..application.host.floor_char_boundary(JOIN_HOST_MAX)].to_owned();
    let by = TokenUse { node_key: application.node_key, host, master };
    Ok((token, Some(TokenCommand::Redeem { id, by })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> pb::CreateJoinTokenRequest {
        pb::CreateJoinTokenRequest { id: 1, roles: Roles::ALL.to_wire(), ttl_s: 60, uses: 1, export: 0 }
    }

    #[test]
    fn only_a_retry_may_repeat_a_use_and_only_until_expiry() {
        let at = |seconds| TimeNs::from_timespec(seconds, 0);
        let mut token = new_token(&request(), at(100)).unwrap();
        let outcome =
            |token: &JoinToken, machine: u8, seconds| match admit(token, &[machine; 32], at(seconds)) {
                Ok(earlier) => format!("retry {}", earlier.is_some()),
                Err(error) => error.to_string(),
            };
        assert_eq!(outcome(&token, 1, 159), "retry false");
        assert!(outcome(&token, 1, 160).contains("expired"));
        token.uses.push(TokenUse { node_key: [1; 32], host: String::new(), master: 0 });
        assert_eq!(outcome(&token, 1, 159), "retry true");
        assert!(outcome(&token, 2, 159).contains("already been used"));
        assert!(outcome(&token, 1, 160).contains("expired"));
        token.revoked = true;
        assert!(outcome(&token, 1, 159).contains("revoked"));
    }

    #[test]
    fn token_limits_are_enforced() {
        for wrong in [
            pb::CreateJoinTokenRequest { roles: vec![pb::Role::Admin.into()], ..request() },
            pb::CreateJoinTokenRequest { roles: Vec::new(), ..request() },
            pb::CreateJoinTokenRequest { ttl_s: 0, ..request() },
            pb::CreateJoinTokenRequest { ttl_s: u64::MAX, ..request() },
            pb::CreateJoinTokenRequest { export: 1, ..request() },
            pb::CreateJoinTokenRequest { uses: 0, ..request() },
            pb::CreateJoinTokenRequest { uses: JOIN_USES_MAX + 1, ..request() },
        ] {
            assert!(new_token(&wrong, TimeNs::from_raw(0)).is_err(), "{wrong:?}");
        }
    }
}
