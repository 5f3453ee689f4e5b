//! What an export means for a client's operations: its root, the owner of new objects, and changes of its options.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_protocol::tls::PolicyVersion;
use mooseng_types::{CellId, Export, InodeId, Squash};
use parking_lot::Mutex;

use super::Admission;
use crate::common::interrupt;
use crate::common::types::{Caller, NewNode};
use crate::library::operations::Resources;
use crate::runtime::export::Confinement;
use crate::runtime::wire::Identity;

/// The export is also read this often without a new policy, because the master that answered may have lagged behind.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The state of one cell's client that is confined to an export.
#[derive(Debug)]
pub(super) struct Confined {
    shared: Arc<Confinement>,
    identity: Identity,
    /// The policy with which the export was last read, and when.
    read: Mutex<(PolicyVersion, Duration)>,
    /// The generation of the export under which the cache was filled.
    cached_for: AtomicU64,
    /// The caller checks permissions before each operation, as a mount does.
    is_checked: AtomicBool,
}

impl Confined {
    /// Returns the state for a new client, if it is confined.
    pub(super) fn of(resources: &Resources) -> Option<Self> {
        let shared = Arc::clone(resources.export.get()?);
        let identity = resources.identity.clone();
        Some(Self {
            read: Mutex::new((identity.credentials.node().policy_version(), resources.clock.monotonic())),
            cached_for: AtomicU64::new(shared.export().generation),
            is_checked: AtomicBool::new(false),
            shared,
            identity,
        })
    }
}

/// Returns an export's root as the client of `cell` sees it. In the cells of one junction, its inode ids differ only in
/// the part that names the cell.
pub(crate) fn root_in(export: &Export, cell: CellId) -> InodeId {
    if export.cell == CellId::ROOT {
        return export.root;
    }
    InodeId::of_cell(cell, export.root.count()).unwrap_or(export.root)
}

impl Admission {
    /// Implements [`Client::export`](crate::Client::export).
    pub(crate) fn export(&self) -> Option<Arc<Export>> {
        self.confined.as_ref().map(|confined| confined.shared.export())
    }

    /// Returns the inode that a caller means: `InodeId::ROOT` stands for this client's root, such as that of its
    /// export.
    pub(crate) fn rooted(&self, inode: InodeId) -> InodeId {
        if inode == InodeId::ROOT { self.root } else { inode }
    }

    pub(crate) fn is_confined(&self) -> bool {
        self.confined.is_some()
    }

    /// Whether the configuration or the export forbids all changes.
    pub(crate) fn is_read_only(&self) -> bool {
        self.config.read_only || self.confined.as_ref().is_some_and(|confined| confined.shared.is_read_only())
    }

    /// Declares that the caller checks permissions as the masters do under squash.
    pub(crate) fn trust_permission_checks(&self) {
        if let Some(confined) = &self.confined {
            confined.is_checked.store(true, Ordering::Release);
        }
    }

    /// Whether a change may be acknowledged before the masters have checked it.
    pub(crate) fn may_defer_changes(&self) -> bool {
        // Under squash the masters check permissions, and could refuse a change that was acknowledged already, unless
        // the caller has made the same checks.
        let is_safe = |confined: &Confined| {
            confined.is_checked.load(Ordering::Acquire) || confined.shared.export().squash == Squash::None
        };
        !self.is_reexported && self.confined.as_ref().is_none_or(is_safe)
    }

    /// Applies a umask and the export's squash to a new object. Also returns the bits that the umask has removed.
    pub(crate) fn new_node(&self, node: &NewNode, umask: u16) -> (NewNode, u16) {
        let (mut node, umasked) = node.masked(umask);
        if let Some(export) = self.export() {
            node.caller =
                Caller { uid: export.squash_uid(node.caller.uid), gid: export.squash_gid(node.caller.gid) };
        }
        (node, umasked)
    }

    /// Has the export read again when that is due. Called by the keep-alive thread.
    pub(crate) fn follow_export(self: &Arc<Self>, now: Duration) {
        let Some(confined) = &self.confined else { return };
        self.apply_export(confined);
        let policy = confined.identity.credentials.node().policy_version();
        let mut read = confined.read.lock();
        let (last_policy, read_at) = *read;
        if last_policy == policy && now.saturating_sub(read_at) < READ_INTERVAL {
            return;
        }
        let this = Arc::clone(self);
        let job = move || {
            let Some(confined) = &this.confined else { return };
            match interrupt::within(READ_INTERVAL, || this.masters.admin().get_export()) {
                Ok(export) => confined.shared.adopt(export),
                Err(error) => tracing::debug!(%error, "failed to read the export; trying again later"),
            }
            this.apply_export(confined);
        };
        if self.cleaners.try_submit(job) {
            *read = (policy, now);
        }
    }

    /// Drops what this client and the kernel have cached under earlier options.
    fn apply_export(&self, confined: &Confined) {
        let generation = confined.shared.export().generation;
        let previous = confined.cached_for.fetch_max(generation, Ordering::AcqRel);
        if previous < generation {
            self.meta_cache.enter().new_epoch();
        }
    }
}
