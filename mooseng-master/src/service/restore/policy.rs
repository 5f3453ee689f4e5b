//! Takes back from the chunkservers the security policy that a restore has lost.
//!
//! A chunkserver keeps the policy as a *record*, which the masters have sealed, and offers that to restored masters.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::timeline::PolicyRows;
use mooseng_meta::{MetaState, TimelineCommand};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, tls};
use mooseng_types::TimeNs;

use crate::group::{Group, Now, Proposal, Ticket};
use crate::service::audit;
use crate::service::cluster::Cluster;
use crate::service::decoding::rejected;
use crate::service::timelines::{PROPOSE_EVERY, has_witnesses, just_started};

/// The most useless records that are remembered. A chunkserver offers a forgotten one again.
const DISMISSED_MAX: usize = 256;

/// Returns the record of the current policy; `None` if this master cannot make one.
pub(crate) fn record(cluster: &Cluster, root: &MetaState, now: TimeNs) -> Option<Bytes> {
    let credentials = &cluster.registry.credentials;
    let key = credentials.cluster_key()?;
    let issuer = credentials.issuer(root.access().security()).transpose().ok()?;
    tls::record::seal(root.policy_rows().encode().into(), cluster.config.cluster, key, issuer.as_ref(), now)
        .inspect_err(
            |error| tracing::warn!(%error, "failed to sign the security policy; a restore would lose it"),
        )
        .ok()
}

/// Whether the restore may have lost the policy of this version, and the record with this digest has not been dismissed
/// as useless. An empty digest means that the server has no record.
fn is_wanted(cluster: &Cluster, root: &MetaState, version: Option<pb::PolicyVersion>, digest: &[u8]) -> bool {
    version.is_some_and(|version| root.may_lack_policy(version.epoch, version.number))
        && !digest.is_empty()
        && cluster.registry.credentials.dismissed.iter().all(|known| known != digest)
}

/// Refuses a chunkserver that would exchange a lost policy for the restored one, and briefly the callers that such a
/// policy may have revoked.
pub(crate) fn admit(
    cluster: &Cluster,
    root: &MetaState,
    now: Duration,
    hello: &pb::Hello,
) -> Result<(), CallError> {
    match hello.role() {
        pb::Role::Chunkserver if is_wanted(cluster, root, hello.policy, &hello.policy_record) => {
            let message =
                "the masters were restored, and first take back this server's security policy".into();
            Err(CallError::Unavailable { message })
        }
        pb::Role::Client | pb::Role::Admin
            if root.timelines().timeline().holds_deletions
                && cluster.is_young(now)
                && !has_witnesses(cluster) =>
        {
            Err(just_started())
        }
        _ => Ok(()),
    }
}

/// Handles an offer from an unauthenticated peer. The record itself proves its origin.
pub(crate) fn offered(
    cluster: &mut Cluster,
    root: &mut Group,
    now: Now,
    request: &pb::OfferPolicyRequest,
) -> Result<(), CallError> {
    let state = root.state();
    if !is_wanted(cluster, state, request.version, &request.digest) {
        return rejected("no restore has lost this security policy".into());
    }
    // An offer without the record only asks whether it is wanted.
    if request.record.is_empty() {
        return Ok(());
    }
    let opened = open(cluster, state, now.wall, &request.record);
    let credentials = &mut cluster.registry.credentials;
    let lost = match opened {
        Ok(lost) if state.lacks_policy(&lost) => lost,
        // The record is invalid, or the state has its policy already. Its digest is remembered, so that it is not
        // wanted again. Only an invalid record is an error.
        useless => {
            if credentials.dismissed.len() == DISMISSED_MAX {
                credentials.dismissed.pop_front();
            } else if let Err(why) = &useless {
                tracing::warn!(
                    why,
                    "ignored a security policy from before the restore; repeat any revocations"
                );
            }
            credentials.dismissed.push_back(tls::fingerprint(&request.record));
            return match useless {
                Ok(_) => Ok(()),
                Err(message) => Err(CallError::Denied { reason: "record".into(), message }),
            };
        }
    };
    // All chunkservers offer the same policy, and go on until it is applied, so the proposals are spaced out.
    if root.must_serve_reads(now.mono).is_ok() && now.mono >= credentials.next_reinstatement {
        credentials.next_reinstatement = now.mono + PROPOSE_EVERY;
        let event =
            audit::event("admin", "tls", "the security policy from before the restore was reinstated");
        let commands =
            [Some(TimelineCommand::ReinstatePolicy(Box::new(lost)).into()), audit::command(state, event)];
        for command in commands.into_iter().flatten() {
            root.enqueue(Proposal::own(command, Ticket::UNAWAITED));
        }
    }
    Ok(())
}

fn open(cluster: &Cluster, root: &MetaState, now: TimeNs, record: &[u8]) -> Result<PolicyRows, String> {
    let key = cluster.registry.credentials.cluster_key().ok_or("this master has no cluster key")?;
    let trusted: Vec<Bytes> =
        root.access().security().authorities.iter().map(|authority| authority.certificate.clone()).collect();
    let rows = tls::record::open(record, cluster.config.cluster, key, &trusted, now)
        .map_err(|error| error.to_string())?;
    if rows.len() > PolicyRows::BYTES_MAX {
        return Err("it does not fit in a log entry".into());
    }
    PolicyRows::decode(&rows).map_err(|error| error.to_string())
}
