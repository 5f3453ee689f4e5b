//! What the cell map says about the cell of one client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use mooseng_types::{CellId, FileName, FsError};

use super::write_gate::WriteGate;
use crate::Result;
use crate::pure::cell_map::roles::{Access, millis};

/// The cell that a client serves. The map's reader updates it.
pub(crate) struct CellLink {
    pub(crate) id: CellId,
    /// The cell's voters and chunks are in the client's region.
    is_local: AtomicBool,
    /// The cell is a member of a shared directory.
    is_shared: AtomicBool,
    is_removed: AtomicBool,
    /// See [`Access::Lost`]. Unlike a removal, this can end.
    is_lost: AtomicBool,
    pub(crate) gate: WriteGate,
    /// The cell has all changes until this time on the monotonic clock, in milliseconds. It is `i64::MAX` for a cell
    /// that is no mirror, and `i64::MIN` for a mirror without a known recovery point.
    current_until_ms: AtomicI64,
    refresh: Box<dyn Fn() + Send + Sync>,
}

impl std::fmt::Debug for CellLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CellLink").field("id", &self.id).finish_non_exhaustive()
    }
}

impl CellLink {
    pub(crate) fn new(id: CellId) -> Arc<Self> {
        Self::with_refresh(id, || {})
    }

    /// Creates a link that `refresh` brings up to date.
    pub(crate) fn with_refresh(id: CellId, refresh: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            id,
            is_local: AtomicBool::new(false),
            is_shared: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
            gate: WriteGate::default(),
            current_until_ms: AtomicI64::new(i64::MAX),
            refresh: Box::new(refresh),
        })
    }

    /// Makes the map's reader fetch the cell map again, which takes a fraction of a second at most.
    pub(crate) fn refresh(&self) {
        (self.refresh)();
    }

    pub(crate) fn set_role(&self, access: Access, recovery_point_ms: Option<i64>) {
        let is_mirror = matches!(access, Access::Mirror | Access::Superseded | Access::Lost);
        let until = if is_mirror { recovery_point_ms.unwrap_or(i64::MIN) } else { i64::MAX };
        self.current_until_ms.store(until, Ordering::Release);
        self.is_lost.store(access == Access::Lost, Ordering::Release);
        self.gate.set_access(access);
    }

    /// Whether the cell may lack a change that was made more than `bound` before `now`.
    pub(crate) fn is_behind(&self, now: Duration, bound: Duration) -> bool {
        self.current_until_ms.load(Ordering::Acquire) < millis(now) - millis(bound)
    }

    pub(crate) fn set_shared(&self, is_shared: bool) {
        // The flag is never cleared, so a shared cell still counts as shared after its removal from the map.
        self.is_shared.fetch_or(is_shared, Ordering::Relaxed);
    }

    /// Whether this name may be one that a shared directory reserves for its conflict files. Only the leader decides
    /// whether to refuse such a name, so the client does not create it under a delegation.
    pub(crate) fn may_reserve(&self, name: &FileName) -> bool {
        const MARKER: &[u8] = b".conflict-";
        self.is_shared.load(Ordering::Relaxed)
            && name.as_bytes().windows(MARKER.len()).any(|window| window == MARKER)
    }

    pub(crate) fn is_local(&self) -> bool {
        self.is_local.load(Ordering::Relaxed)
    }

    pub(crate) fn set_local(&self, is_local: bool) {
        self.is_local.store(is_local, Ordering::Relaxed);
    }

    /// Makes all requests that wait for the cell, and all later ones, fail with `ESTALE`.
    pub(crate) fn mark_removed(&self) {
        self.is_removed.store(true, Ordering::Release);
    }

    /// Fails if the cell has been removed, or is lost.
    pub(crate) fn check(&self) -> Result<()> {
        let is_gone = self.is_removed.load(Ordering::Acquire) || self.is_lost.load(Ordering::Acquire);
        if is_gone { Err(FsError::Stale.into()) } else { Ok(()) }
    }
}
