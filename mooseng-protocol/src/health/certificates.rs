//! Finds certificates that are about to expire. A cluster without TLS is not a finding.

use std::time::Duration;

use mooseng_types::{TimeNs, time};

use super::{Finding, Severity};
use crate::pb;

/// The remaining validity of the issuing CA below which it is a warning, and an error.
const AUTHORITY_WARNING_S: u64 = 60 * 86_400;
const AUTHORITY_ERROR_S: u64 = 14 * 86_400;

/// Formats a period, rounded down to the largest unit of which it has at least two.
fn rough(seconds: u64) -> String {
    let unit = [86_400, 3600, 60].into_iter().find(|unit| seconds >= 2 * unit).unwrap_or(1);
    time::show(Duration::from_secs(seconds - seconds % unit))
}

pub(super) fn certificates(summary: &pb::SecuritySummary, now_ns: i64) -> Vec<Finding> {
    let now = TimeNs::from_raw(now_ns);
    let mut found = Vec::new();
    let when = |expires_ns: i64| match TimeNs::from_raw(expires_ns) {
        at if at <= now => format!("expired {} ago", rough(now.seconds_since(at))),
        at => format!("expires in {}", rough(at.seconds_since(now))),
    };
    if summary.mode() == pb::TlsMode::Off {
        return found;
    }
    for (id, state, total) in [
        ("CERTIFICATE_EXPIRED", "expired", summary.expired),
        ("CERTIFICATE_EXPIRING", "expiring", summary.expiring),
    ] {
        // The summary may list fewer certificates than it counts. The rest share one finding.
        let mut unnamed = total;
        for certificate in summary.overdue.iter().filter(|certificate| certificate.state == state) {
            let is_server = matches!(certificate.role.as_str(), "master" | "chunkserver");
            let node = hex_simd::encode_to_string(&certificate.node, hex_simd::AsciiCase::Lower);
            let mut message = format!(
                "the certificate of {} {} {} (node {node})",
                certificate.role,
                certificate.name,
                when(certificate.expires_ns)
            );
            if certificate.export != 0 {
                message += "; it is for an export, which `mooseng cert list` shows";
            }
            found.push(Finding::new(
                id,
                Severity::error_if(state == "expired" && is_server && certificate.connected),
                message,
            ));
            unnamed = unnamed.saturating_sub(1);
        }
        if unnamed > 0 {
            found.push(Finding::warning(id, format!("{unnamed} more certificates are {state}")));
        }
    }
    if let Some(expires_ns) = summary.authority_expires_ns {
        let left_s = TimeNs::from_raw(expires_ns).seconds_since(now);
        let severity = Severity::error_if(left_s < AUTHORITY_ERROR_S);
        let message = format!("the certificate authority {}", when(expires_ns));
        if left_s < AUTHORITY_WARNING_S {
            found.push(Finding::new("CA_EXPIRING", severity, message));
        }
    }
    found
}
