//! Requests about S3 keys, from administrators and gateways.

use bytes::Bytes;
use mooseng_meta::{ExportCommand, MetaState, S3Key};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{limits, pb, s3, schema};
use mooseng_types::{Export, FormatVersion, FsError};
use prost::Message as _;

use super::exports::{not_applied, propose};
use crate::group::{Group, Now};
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{at_most, decode, rejected, require_version};

const NOT_A_GATEWAY: &str = "only a gateway with this cluster's gateway key may read the S3 secrets: join with a token from \
                             `mooseng cluster token --role s3`, or set gateway_key_file to a file from `mooseng key s3 --to FILE`";

pub(crate) fn dispatch(
    cluster: &mut Cluster,
    root: &Group,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    root.must_serve_reads(now.mono)?;
    let state = root.state();
    let cluster_key = cluster.registry.credentials.cluster_key();
    require_version(state, FormatVersion::RESILIENCE, "S3 gateways")?;
    let Some(cluster_key) = cluster_key else { return rejected("this master has no cluster key".into()) };
    let keys = state.access().s3_keys();
    let with_secret = |key: &S3Key| pb::S3Key {
        secret: s3::secret(cluster_key, key.id, key.created.raw()),
        ..shown(state, key)
    };
    // This adds a key, or revokes it if `is_valid` is false.
    let set = |key, is_valid, reply: pb::S3Key| {
        Ok(propose(ExportCommand::SetS3Key { key, is_valid }, Context::Prepared(reply.encode_to_vec())))
    };
    match kind {
        pb::CreateS3KeyRequest::KIND => {
            let key = plan(state, now, &decode(body)?)?;
            // A repeated request finds the key that it has created.
            match keys.iter().find(|known| {
                (known.id, known.export, known.uid, known.gid) == (key.id, key.export, key.uid, key.gid)
            }) {
                Some(same) => respond(&with_secret(same)),
                None if keys.len() >= S3Key::COUNT_MAX => {
                    rejected(format!("a cluster has at most {} S3 keys: revoke some first", S3Key::COUNT_MAX))
                }
                None => set(key, true, with_secret(&key)),
            }
        }
        pb::RevokeS3KeyRequest::KIND => {
            let id = decode::<pb::RevokeS3KeyRequest>(body)?.id;
            // A repeated request finds the key gone, and must still succeed.
            match keys.iter().find(|key| key.id == id) {
                Some(key) => set(*key, false, shown(state, key)),
                None => respond(&pb::S3Key::default()),
            }
        }
        pb::ServeS3Request::KIND => {
            let schema::ServeS3Request { url, gateway_key } = decode(body)?;
            if !s3::is_gateway_key(cluster_key, &gateway_key) && !state.access().has_open_s3_secrets() {
                return rejected(NOT_A_GATEWAY.into());
            }
            at_most(url.len(), limits::TEXT_MAX, "url")?;
            cluster.daemons.record_gateway(url, now.mono);
            let exports = state
                .access()
                .exports()
                .map(|export| pb::Export { path: "/".into(), ..(&**export).into() })
                .collect();
            respond(&pb::S3KeysReply { keys: keys.iter().map(with_secret).collect(), exports })
        }
        // The remaining request lists the keys, without their secrets.
        _ => respond(&pb::S3KeysReply {
            keys: keys.iter().map(|key| shown(state, key)).collect(),
            exports: Vec::new(),
        }),
    }
}

/// Builds the key that a request asks for. Its `since` is a provisional value for the number of the policy that will add it.
fn plan(state: &MetaState, now: Now, request: &pb::CreateS3KeyRequest) -> Result<S3Key, CallError> {
    let find = || {
        Export::check_name(&request.export).or_else(|error| rejected(error.to_string()))?;
        state
            .access()
            .export_by_name(&request.export)
            .map(|export| export.id)
            .ok_or_else(|| not_applied(FsError::NotFound, &request.export))
    };
    // A key without an export is for the whole file system.
    let export = (request.export != s3::WHOLE).then(find).transpose()?;
    Ok(S3Key { id: request.id, export, uid: request.uid, gid: request.gid, created: now.wall, since: 0 })
}

fn shown(state: &MetaState, key: &S3Key) -> pb::S3Key {
    let export = key
        .export
        .map_or(s3::WHOLE, |id| state.access().export_by_id(id).map_or("", |export| &export.name))
        .into();
    pb::S3Key {
        id: key.id,
        export,
        uid: key.uid,
        gid: key.gid,
        created_ns: key.created.raw(),
        secret: String::new(),
    }
}
