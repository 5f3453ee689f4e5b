//! Locates extents as of a mirror's snapshot.

use std::time::Duration;

use mooseng_meta::{ExtentId, MetaState, SnapshotId};

use crate::multiregion::extent_source::ExtentSource;
use crate::repair::{Ledger, Readability};
use crate::service::cluster::Cluster;

/// Locates an extent as of an open snapshot; `Some(None)` while it cannot be read. Returns `None` if
/// the round cannot be completed. That includes an unavailable clone, since a later round does not need it.
pub(crate) fn locate_pinned(
    cluster: &Cluster,
    ledger: &Ledger,
    state: &MetaState,
    now: Duration,
    snapshot: SnapshotId,
    extent: ExtentId,
) -> Option<Option<ExtentSource>> {
    let pinned = state.cuts().pinned_extent(snapshot, extent)?;
    let is_readable =
        Readability::of(pinned.chunk, state, &cluster.registry, ledger, now) == Readability::Readable;
    let stack = if is_readable { state.cuts().pinned_stack(Some(snapshot), extent, &pinned) } else { None };
    let source = stack.and_then(|stack| cluster.registry.stack_source(stack, now));
    let is_lost = source.is_none() && !cluster.is_young(now) && state.chunk(pinned.chunk)?.is_detached();
    (!is_lost).then_some(source)
}
