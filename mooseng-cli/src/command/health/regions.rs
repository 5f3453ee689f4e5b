//! The masters' findings about regions: a lost region, a bad link, clock skew, and a layout that would not survive a loss.

use mooseng_types::FormatVersion;

use super::{Finding, Severity};
use crate::admin::{self, ClusterStatus, Masters};
use crate::output;

pub(super) fn region_findings(masters: &Masters, status: &ClusterStatus) -> anyhow::Result<Vec<Finding>> {
    if status.level < u32::from(FormatVersion::REGIONS.raw()) {
        return Ok(Vec::new());
    }
    let findings = admin::region_status(masters)?.findings.into_iter().map(|it| Finding {
        id: it.id,
        severity: if it.severity == "error" { Severity::Error } else { Severity::Warning },
        message: output::name(&it.message),
        action: output::name(&it.action),
    });
    Ok(findings.collect())
}
