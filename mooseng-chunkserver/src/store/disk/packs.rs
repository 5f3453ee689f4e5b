//! A disk's containers: opening them, the space that their copies may use, and their errors.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mooseng_types::ReplicaId;
use mooseng_types::metrics::Counter;
use parking_lot::Mutex;

use super::ChunkDisk;
use super::errors::{is_full, out_of_files};
use crate::store::error::StoreError;
use crate::store::pack::{Limits, Packs};

/// The containers of one disk.
#[derive(Debug, Default)]
pub(in crate::store) struct PackSlot {
    /// `None` while the disk is removed.
    packs: Mutex<Option<Arc<Packs>>>,
    /// The cluster's format version allows containers.
    allowed: AtomicBool,
    /// It also allows bundles in the quarantine.
    bundling: AtomicBool,
    /// Copies that were moved from a container to files since the server started.
    pub(in crate::store) unpacked: Counter,
}

impl PackSlot {
    /// Returns the containers, unless the disk is removed or has never been opened.
    pub(in crate::store) fn get(&self) -> Option<Arc<Packs>> {
        self.packs.lock().clone()
    }

    /// Closes the containers, so that the disk can be unmounted.
    pub(in crate::store) fn close(&self) {
        let packs = self.packs.lock().take();
        if let Some(packs) = &packs {
            packs.close();
        }
    }

    /// Replaces the default limits. Has no effect while another thread uses the containers.
    pub(in crate::store) fn limit(&self, limits: Limits) {
        let mut slot = self.packs.lock();
        let limited = |packs| {
            Arc::try_unwrap(packs).map_or_else(|used| used, |owned: Packs| owned.with_limits(limits).into())
        };
        *slot = slot.take().map(limited);
    }

    pub(in crate::store) fn allow(&self) {
        self.allowed.store(true, Ordering::Relaxed);
    }

    pub(in crate::store) fn allow_bundles(&self) {
        self.bundling.store(true, Ordering::Relaxed);
    }

    /// Whether packed copies are quarantined in bundles.
    pub(in crate::store) fn may_bundle(&self) -> bool {
        self.bundling.load(Ordering::Relaxed)
    }

    /// Whether small fetched copies go into containers.
    pub(in crate::store) fn is_allowed(&self) -> bool {
        self.allowed.load(Ordering::Relaxed)
    }
}

impl ChunkDisk {
    /// Opens the containers. Their salts derive from the disk's random id, which is part of `identity`.
    pub(super) fn open_packs(&self, identity: &[u8]) -> io::Result<()> {
        let seed = xxhash_rust::xxh3::xxh3_64(identity);
        let packs = Packs::open(Arc::clone(&self.disk), &self.root, self.cluster, seed)?;
        *self.packs.packs.lock() = Some(Arc::new(packs));
        Ok(())
    }

    /// Returns the containers, unless the disk is out of service.
    pub(in crate::store) fn usable_packs(&self) -> Option<Arc<Packs>> {
        let packs = self.packs.get()?;
        if self.failed() { None } else { Some(packs) }
    }

    /// Returns the number of containers that were not loaded.
    pub(crate) fn skipped_containers(&self) -> usize {
        self.packs.get().map_or(0, |packs| packs.skipped())
    }

    /// Makes a change to the containers on behalf of `replica`. A lack of space or descriptors is transient; any other
    /// error takes the disk out of service.
    pub(in crate::store) fn change_packs<T>(
        &self,
        replica: ReplicaId,
        change: impl FnOnce(&Packs) -> io::Result<T>,
    ) -> Result<T, StoreError> {
        let failure = |source| self.failure(replica, source);
        let packs = self.usable_packs();
        let packs = packs.ok_or_else(|| failure(io::Error::other("out of use since an earlier error")))?;
        change(&packs).map_err(|source| {
            if self.is_transient(&source) { self.classify_error(replica, source) } else { failure(source) }
        })
    }

    /// Whether an error of the containers is transient. If not, the disk is taken out of service.
    pub(in crate::store) fn is_transient(&self, error: &io::Error) -> bool {
        let is_transient = is_full(error) || out_of_files(error);
        if !is_transient {
            self.fail(error);
        }
        is_transient
    }

    /// Whether a copy of `bytes` may be unpacked. That may use half of the reserve, so that a full disk still allows
    /// overwriting and truncating; the other half is left for compaction. May purge the quarantine.
    pub(in crate::store) fn has_space_to_unpack(&self, bytes: u64) -> bool {
        let fits = || self.space().free_bytes().saturating_sub(self.space().reserve() / 2) >= bytes;
        // If the answer is no, the caller may delete a surplus copy instead of quarantining it. The space is therefore
        // measured anew, and the quarantine purged if it still does not suffice.
        if !fits() && self.space().measure().is_ok() && !fits() {
            self.space().ensure(bytes);
        }
        fits()
    }
}
