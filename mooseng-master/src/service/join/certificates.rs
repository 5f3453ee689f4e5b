//! The certificates of a joining machine. They are issued before the token is spent, so that a refusal leaves it usable.

use mooseng_meta::MetaState;
use mooseng_meta::security::TlsMode;
use mooseng_protocol::join::{Application, STALE_KEY};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{Identity, PkiError, Subject};
use mooseng_types::{ExportId, TimeNs};

use crate::service::cluster::Cluster;
use crate::service::decoding::rejected;
use crate::service::security::{self, must_be_issuable};

/// Returns the machine's certificates; `None` if it gets shared keys. `export` is the id of the export to which the
/// join token is limited, or 0 for none.
pub(super) fn certify(
    cluster: &mut Cluster,
    state: &MetaState,
    application: &Application,
    export: u32,
    now: TimeNs,
) -> Result<Option<Vec<pb::JoinCertificate>>, CallError> {
    // Shared keys replace certificates only while TLS is off, and never for a machine that renews its certificates. Nor
    // does a token for an export yield the shared client key, whatever the TLS mode has become.
    if state.access().security().mode == TlsMode::Off && export == 0 && !application.renews {
        return Ok(None);
    }
    if application.requests.is_empty() {
        return rejected(
            "this cluster admits machines with certificates: upgrade MooseNG on this machine".into(),
        );
    }
    if export != 0 && state.access().export_by_id(ExportId::from_raw(export)).is_none() {
        return rejected(format!("the token's export was removed: {}", super::REMEDY));
    }
    let authority = security::issuer(cluster, state)?;
    let lifetime = security::certificate_lifetime(cluster, state);
    let failed = |error: PkiError| CallError::Rejected { message: error.to_string() };
    let mut issued = Vec::new();
    for (role, request) in application.certified() {
        let export = if role == Role::Client { export } else { 0 };
        must_be_issuable(state, request.node().as_bytes(), role, export)
            .map_err(|error| CallError::Denied { reason: STALE_KEY.into(), message: error.to_string() })?;
        let name = application.host.clone();
        let subject = Subject {
            cluster: cluster.config.cluster,
            role,
            name,
            export,
            enrolled_with: pb::SharedKey::None,
        };
        let chain = authority.issue(request, &subject, lifetime, now).map_err(failed)?;
        issued.push(pb::JoinCertificate { role: pb::Role::from(role).into(), chain });
    }
    for certificate in &issued {
        security::certificate_seen(cluster, state, &Identity::of(&certificate.chain).map_err(failed)?);
    }
    Ok(Some(issued))
}
