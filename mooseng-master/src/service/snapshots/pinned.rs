//! Locates extents as of a mirror's snapshot.

use std::time::Duration;

use mooseng_meta::{ExtentId, MetaState, PinnedExtent, SnapshotId};

use crate::multiregion::extent_source::ExtentSource;
use crate::registry::Registry;
use crate::repair::{Ledger, Readability};
use crate::service::cluster::Cluster;

pub(super) fn source(
    registry: &Registry,
    state: &MetaState,
    extent: &PinnedExtent,
    now: Duration,
) -> Option<ExtentSource> {
    let row = extent.apply_to(state.chunk(extent.chunk)?);
    let mut source = registry.extent_source(state, extent.chunk, &row, now)?;
    if let (Some(patch), Some((_, length))) = (&mut source.patch, &extent.below) {
        patch.below_length = *length;
    }
    Some(source)
}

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
    let pinned = state.pinned_extent(snapshot, extent)?;
    let is_readable =
        Readability::of(pinned.chunk, state, &cluster.registry, ledger, now) == Readability::Readable;
    let source = source(&cluster.registry, state, &pinned, now).filter(|_| is_readable);
    let is_lost = source.is_none() && !cluster.is_young(now) && state.chunk(pinned.chunk)?.is_detached();
    (!is_lost).then_some(source)
}
