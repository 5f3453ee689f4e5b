//! The requests about a cell that was restored from a backup (`docs/design/restore.md`).

pub(super) mod chunks;
pub(crate) mod policy;
pub(super) mod report;

use std::time::Duration;

use mooseng_meta::TimelineCommand;
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersion;

use super::action::{Action, Context};
use super::audit;
use super::decoding::require_version;
use crate::group::Group;

/// Handles an operator's confirmation that a cell keeps its restored state.
pub(super) fn confirm(group: &Group, now: Duration) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    require_version(group.state(), FormatVersion::RESILIENCE, "confirmations of a restore")?;
    let event = audit::event("admin", "cluster", "the restored metadata was confirmed, and deletion resumes");
    let context = Context::Audited(Box::new((event, Context::Empty)));
    Ok(Action::Propose {
        cell: group.cell(),
        request: None,
        command: Box::new(TimelineCommand::Confirm.into()),
        context,
    })
}
