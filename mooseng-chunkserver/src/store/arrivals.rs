//! Publishes complete fetched copies. The small ones of a batch share one append to each disk's container, and the
//! copies that they relocate share a bundle in the quarantine.
//!
//! An *arrival* is such a copy. It *relocates* a copy if it replaces one on another disk of this server. A *bundle* is
//! one file in the quarantine that holds many packed copies.

use std::sync::Arc;

use mooseng_types::ChunkVersion;
use parking_lot::MutexGuard;

use super::Store;
use super::chunk::bundling::{Locked, bundle};
use super::chunk::packed::{Packing, pack};
use super::chunk::staging::StagedCopy;
use super::chunk::{Phase, State};
use super::error::StoreError;
use super::relocate::Relocation;

/// A fetched copy that is complete.
#[derive(Debug)]
pub(crate) struct FetchedCopy {
    pub(crate) staged: StagedCopy,
    pub(crate) version: ChunkVersion,
    /// Whether it replaces a copy in doubt that has the same version.
    pub(crate) replace: bool,
    /// The copy on another disk that it replaces.
    pub(crate) relocation: Option<Relocation>,
}

/// The copy that an arrival relocates, with its lock held; `None` if it relocates none.
type Leaving<'a> = Option<(&'a Relocation, MutexGuard<'a, State>)>;

impl Store {
    /// Durably publishes a copy.
    pub(crate) fn publish(&self, arrival: FetchedCopy) -> Result<(), StoreError> {
        let FetchedCopy { staged, version, replace, relocation } = arrival;
        match relocation {
            Some(old) => self.relocate(old, &Arc::clone(staged.chunk()), staged, version),
            None => staged.publish(version, replace),
        }
    }

    /// Durably publishes copies of distinct chunks, and returns the result of each.
    pub(crate) fn publish_all(&self, arrivals: Vec<FetchedCopy>) -> Vec<Result<(), StoreError>> {
        let mut is_published = vec![false; arrivals.len()];
        for disk in self.disks.iter() {
            let mut here: Vec<_> = arrivals.iter().zip(&mut is_published).collect();
            here.retain(|(arrival, _)| Arc::ptr_eq(arrival.staged.chunk().disk(), disk));
            here.sort_unstable_by_key(|(arrival, _)| arrival.staged.chunk().id());
            self.pack_arrivals(here);
        }
        // The rest are published one by one: they replace a copy, need files, or have failed above and need an error
        // each.
        let finish = |(arrival, is_published)| if is_published { Ok(()) } else { self.publish(arrival) };
        arrivals.into_iter().zip(is_published).map(finish).collect()
    }

    /// Packs those arrivals of one disk that are new on it, and sets the flag of each that it has published. They are
    /// sorted by id, which is the order of locking.
    fn pack_arrivals(&self, arrivals: Vec<(&FetchedCopy, &mut bool)>) {
        let (mut packings, mut rest): (Vec<_>, Vec<_>) = arrivals
            .into_iter()
            .filter_map(|(arrival, flag)| lock(arrival).map(|(new, old)| (new, (old, flag))))
            .unzip();
        let Some(disk) = packings.first().map(|packing| Arc::clone(packing.chunk.disk())) else { return };
        if let Err(error) = pack(&disk, &mut packings) {
            tracing::debug!(%error, "failed to pack fetched copies together; publishing each on its own");
        }
        for (Packing { chunk, state, .. }, (leaving, is_published)) in packings.iter_mut().zip(&mut rest) {
            // An arrival that was packed is present. One that relocates a copy must also take that copy's place in the
            // index, which the old copy still has, because it is present and locked.
            **is_published = state.phase == Phase::Present
                && leaving.as_ref().is_none_or(|(old, _)| self.insert(chunk, Some(&old.chunk)).is_ok());
            if **is_published {
                chunk.mark_verified(state, None);
            }
        }
        // This unlocks the new copies. The old ones stay locked until they are quarantined.
        drop(packings);
        let mut replaced = Vec::new();
        for (leaving, is_published) in rest {
            if *is_published {
                replaced.extend(leaving);
            }
        }
        self.quarantine_replaced(replaced);
    }

    /// Quarantines the relocated copies: in bundles where possible, and the rest one by one.
    fn quarantine_replaced(&self, mut replaced: Vec<(&Relocation, MutexGuard<'_, State>)>) {
        let until_unix_s = replaced.iter().map(|(old, _)| old.until_unix_s).max().unwrap_or(0);
        for disk in self.disks.iter() {
            let here = replaced.extract_if(.., |(old, _)| Arc::ptr_eq(old.chunk.disk(), disk));
            let mut here: Vec<Locked<'_>> = here.map(|(old, state)| (&old.chunk, state)).collect();
            bundle(disk, &mut here, until_unix_s);
            for (chunk, state) in here.iter_mut().filter(|(_, state)| state.phase == Phase::Present) {
                chunk.quarantine_handler().quarantine_replaced(state, until_unix_s);
            }
        }
    }
}

/// Locks an arrival that can be packed with others, and the packed copy that it relocates.
fn lock(arrival: &FetchedCopy) -> Option<(Packing<'_>, Leaving<'_>)> {
    let content = arrival.staged.content(arrival.version)?;
    let leaving = match &arrival.relocation {
        Some(old) => {
            let state = old.chunk.lock();
            if !state.packed || !old.is_unchanged(&state) {
                return None;
            }
            Some((old, state))
        }
        None => None,
    };
    let chunk = arrival.staged.chunk();
    let state = chunk.lock();
    (state.phase == Phase::Absent).then_some((Packing { chunk, state, content }, leaving))
}
