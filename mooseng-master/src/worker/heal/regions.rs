//! The healer's part in regions: the longer patience with a lost region, and the list of chunks that depend on one.

use std::time::Duration;

use mooseng_meta::{ChunkRow, Layout};
use mooseng_types::{ChunkId, ChunkVersion, ServerId};

use crate::repair::{Availability, Step, is_dependent};
use crate::worker::Round;

/// The copies in a lost region are replaced after this many repair delays: ten minutes by default. A region usually
/// returns, and replacing all its copies loads every link.
const REGION_DELAYS: u32 = 20;

/// Returns a function that computes a server's availability with regard to the state of its region. Its arguments are
/// the region, and a function that computes the availability when silence counts only from a given time. A later time
/// thus gives the server longer before its copies are replaced.
pub(super) fn with_patience<'a>(
    round: &'a Round<'_>,
    led_since: Duration,
) -> impl Fn(&str, &dyn Fn(Duration) -> Availability) -> Availability + 'a {
    let rule = round.state().regions().protection();
    let views = rule.map(|rule| round.registry.regions(rule, round.now)).unwrap_or_default();
    move |region, availability_since| {
        let view = views.iter().find(|view| view.name == region);
        let (Some(rule), Some(view)) = (rule, view) else {
            return availability_since(led_since);
        };
        let returned = round.ledger.failover.returned_at(region).unwrap_or(led_since);
        let extra = round.limits.tuning.repair_delay * (REGION_DELAYS - 1);
        if rule.state.degraded() == Some(region) {
            availability_since(round.ledger.failover.degraded_since().unwrap_or(round.now) + extra)
        } else if !view.is_up {
            // Replacing the copies of a region that has not been declared lost would bypass that decision.
            availability_since(round.now)
        } else {
            availability_since(led_since.max(returned))
        }
    }
}

/// Updates the list of chunks that depend on one region. `is_settled` is false if the row has only just changed.
pub(super) fn note_dependence(
    round: &mut Round<'_>,
    chunk: ChunkId,
    row: Option<&ChunkRow>,
    is_settled: bool,
) {
    let state = round.group.state();
    let Some(rule) = state.regions().protection() else { return };
    let Some(row) = row else {
        round.ledger.dependent.remove(chunk);
        return;
    };
    let registry = &*round.registry;
    let lag = round.limits.report_lag;
    let is_dependent_if = |has_copy: &dyn Fn(ServerId, Option<ChunkVersion>) -> bool| {
        is_dependent(rule, registry, |server| round.ledger.availabilities.of(server), chunk, row, has_copy)
    };
    let is_recent = |server: ServerId| {
        let heard =
            registry.get(server).filter(|known| !known.is_in_full_report()).and_then(|known| known.heard);
        is_settled && heard.is_some_and(|heard| round.now.saturating_sub(heard) < lag / 2)
    };
    let is_current = |version: Option<ChunkVersion>| version.is_some_and(|version| version >= row.committed);
    // The chunk is safe if its reported copies suffice. It is dependent if they do not, even when every server without
    // a recent report is assumed to have its copy. In between, it is examined again later.
    if !is_dependent_if(&|_, version| is_current(version)) {
        round.ledger.dependent.remove(chunk);
    } else if is_dependent_if(&|server, version| !is_recent(server) || is_current(version)) {
        round.ledger.dependent.insert(chunk);
    } else {
        // Reports may be on their way. The reported versions of a chunk that is being written always lag, but a lease
        // does not prove that a copy exists: its holder may not have written since the copy was lost.
        if row.lease.is_some() && !is_dependent_if(&|_, version| version.is_some()) {
            round.ledger.dependent.remove(chunk);
        }
        if !round.ledger.is_marked(chunk) {
            round.ledger.mark(chunk, round.now + lag);
        }
    }
}

/// Returns the step, unless it would leave a chunk dependent on one region while that is forbidden. Such a removal
/// gives `None`. Such a new layout gives a step that issues another version, under which the layout is built again.
pub(super) fn permitted(round: &Round<'_>, chunk: ChunkId, step: Step) -> Option<Step> {
    let rule = round.state().regions().protection().filter(|rule| rule.is_protected() && step.is_change());
    let Some(rule) = rule else { return Some(step) };
    let survives =
        |layout: &Layout, gone| round.registry.survives(rule, chunk, layout, |on, _| Some(on) != gone);
    match &step {
        Step::Remove { server } => {
            survives(&round.state().chunk(chunk)?.layout, Some(*server)).then_some(step)
        }
        Step::Reshape { version, layout } if !survives(layout, None) => {
            Some(Step::BeginReconcile { granted: *version })
        }
        _ => Some(step),
    }
}
