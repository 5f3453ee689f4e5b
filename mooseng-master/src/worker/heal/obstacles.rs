//! Finds what keeps a repair step from being taken.

use mooseng_types::{ChunkId, ServerId};

use super::cluster_view::{Assumed, RoundView};
use super::runs::Runs;
use crate::repair::{Obstacle, Step, Targets};
use crate::worker::Round;

/// Returns what keeps a step from being taken. Servers that are merely busy are no obstacle.
pub(super) fn obstacle(round: &Round<'_>, runs: &mut Runs, chunk: ChunkId, step: &Step) -> Option<Obstacle> {
    let hangs = |id: &ServerId| round.registry.get(*id).is_some_and(|server| server.has_stalled_disk);
    let is_hung = match step {
        Step::Fetch { .. } => {
            let needs = RoundView::assuming(round, Assumed::Nothing).needs(chunk)?;
            return runs.obstacle(needs, |needs| {
                obstacle_to_placing(round, |view| view.place_copy(chunk, needs, &Targets::idle()).is_some())
            });
        }
        Step::Build(build) if build.to.is_none() => {
            return obstacle_to_placing(round, |view| {
                !view.place_replicas(chunk, &build.indexes, &Targets::idle()).is_empty()
            });
        }
        Step::Refetch { server, .. } | Step::Reconcile { server, .. } => hangs(server),
        Step::Verify { copies } => copies.iter().any(|(server, _)| hangs(server)),
        Step::Quarantine { copies } => copies.iter().any(|(server, ..)| hangs(server)),
        _ => false,
    };
    is_hung.then_some(Obstacle::HungDisk)
}

/// Repeats a placement under growing assumptions. If it succeeds with idle servers, they are only busy. If it needs
/// empty ones too, space is missing. Otherwise no server is suitable.
fn obstacle_to_placing(
    round: &Round<'_>,
    finds_server: impl Fn(&RoundView<'_, '_>) -> bool,
) -> Option<Obstacle> {
    let finds_one = |assumed| finds_server(&RoundView::assuming(round, assumed));
    if finds_one(Assumed::Idle) {
        None
    } else if finds_one(Assumed::IdleAndEmpty) {
        Some(Obstacle::NoSpace)
    } else {
        Some(Obstacle::NoServer)
    }
}
