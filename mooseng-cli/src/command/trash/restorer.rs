//! Restores deleted objects in batches, each after its directory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Result, ensure};
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FormatVersion, InodeId};

use super::contents::{self, Deleted};
use crate::admin::{self, Cells, Masters};
use crate::output::Progress;

/// The leader's limit per request.
const BATCH_MAX: usize = 256;
/// The concurrent requests to masters that accept no batches. Concurrent requests share the syncs of the log.
const CONCURRENCY: usize = 16;
const REMEDY: &str = "it remains in the trash (use --to DIR to restore it elsewhere)";

/// The inode that now has an object's name, or why it stays in the trash.
type Outcome = Result<u64, String>;

pub(super) fn cell_of(inode: u64) -> CellId {
    InodeId::from_raw(inode).cell()
}

pub(super) struct Restorer<'a> {
    cells: &'a Cells,
    /// The directories in the trash.
    directories: BTreeMap<u64, &'a Deleted>,
    /// The directory of `--to`; `None` restores each object where it was.
    to: Option<u64>,
    dry_run: bool,
    outcomes: BTreeMap<u64, Outcome>,
    /// Whether the format version of each cell that was asked so far allows batches.
    takes_batches: BTreeMap<CellId, bool>,
}

impl<'a> Restorer<'a> {
    pub(super) fn new(
        cells: &'a Cells,
        directories: BTreeMap<u64, &'a Deleted>,
        to: Option<u64>,
        dry_run: bool,
    ) -> Self {
        Self { cells, directories, to, dry_run, outcomes: BTreeMap::new(), takes_batches: BTreeMap::new() }
    }

    /// Returns the result for each object.
    pub(super) fn restore_all(mut self, wanted: &[&'a Deleted]) -> Vec<Outcome> {
        let levels = self.levels(wanted);
        let total = levels.values().map(|level| level.len() as u64).sum();
        let mut progress = Progress::new("restoring", "objects");
        for level in levels.into_values() {
            let of_cells = level.chunk_by(|one, other| cell_of(one.inode) == cell_of(other.inode));
            for batch in of_cells.flat_map(|own| own.chunks(BATCH_MAX)) {
                self.restore_batch(batch);
                progress.update(self.outcomes.len() as u64, Some(total));
            }
        }
        wanted
            .iter()
            .map(|object| self.outcomes.get(&object.inode).cloned().unwrap_or_else(|| Err(REMEDY.into())))
            .collect()
    }

    fn deleted_parent(&self, deleted: &Deleted) -> Option<&'a Deleted> {
        if deleted.is_parent_deleted { self.directories.get(&deleted.parent).copied() } else { None }
    }

    /// Returns the deleted directories above an object, from its parent upwards.
    fn deleted_ancestors(&self, deleted: &Deleted) -> Vec<&'a Deleted> {
        let ancestors =
            std::iter::successors(self.deleted_parent(deleted), |directory| self.deleted_parent(directory));
        // The pages of the listing are from different times, so the parents could form a cycle. The limit ends it.
        ancestors.take(self.directories.len()).collect()
    }

    /// Groups the objects by their level, the number of deleted directories above them. Those directories are added, because
    /// they must be restored first, unless `--to` sends the objects elsewhere.
    fn levels(&self, wanted: &[&'a Deleted]) -> BTreeMap<usize, Vec<&'a Deleted>> {
        let mut levels = BTreeMap::<usize, Vec<_>>::new();
        let mut seen = BTreeSet::new();
        for &deleted in wanted {
            if !seen.insert(deleted.inode) {
                continue;
            }
            let ancestors = self.deleted_ancestors(deleted);
            let mut level = ancestors.len();
            levels.entry(level).or_default().push(deleted);
            if self.to.is_some() {
                continue;
            }

            for directory in ancestors {
                // The directories above a known one are known too.
                if !seen.insert(directory.inode) {
                    break;
                }
                level -= 1;
                levels.entry(level).or_default().push(directory);
            }
        }

        // If several deleted directories had the same name, the first to be restored gets it, with its owner and mode.
        // That should be the one that was deleted last.
        let order = |object: &&Deleted| (cell_of(object.inode), Reverse(object.deleted), object.inode);
        for level in levels.values_mut() {
            level.sort_by_key(order);
        }
        levels
    }

    /// Returns the request for an object. If its directory is being restored too, that outcome must be known already.
    fn request(&self, deleted: &Deleted) -> Result<pb::RestoreTrashRequest> {
        let above = self.deleted_parent(deleted).and_then(|above| self.outcomes.get(&above.inode));
        let parent = match (above, self.to) {
            // The contents of a directory restored elsewhere follow it.
            (Some(Ok(directory)), _) => *directory,
            (_, Some(to)) => to,
            (Some(Err(why)), None) => anyhow::bail!("{why}"),
            _ if deleted.is_parent_deleted => {
                anyhow::bail!("its directory was purged; choose another one with --to")
            }
            _ => deleted.parent,
        };
        ensure!(
            !contents::is_mirror(self.cells, cell_of(deleted.inode)),
            "this entry is in a mirror: restore it by its path, without --cell and --inode, or promote the mirror"
        );
        ensure!(
            cell_of(parent) == cell_of(deleted.inode),
            "it can only be restored within {}: choose a directory there with --to",
            self.cells.owner(deleted.inode).cell_name()
        );
        Ok(pb::RestoreTrashRequest { inode: deleted.inode, parent, name: deleted.name().to_vec().into() })
    }

    /// Restores objects of one cell.
    fn restore_batch(&mut self, batch: &[&Deleted]) {
        let mut requests = Vec::new();
        for object in batch {
            match self.request(object) {
                Ok(_) if self.dry_run => drop(self.outcomes.insert(object.inode, Ok(object.inode))),
                Ok(request) => requests.push(request),
                Err(error) => drop(self.outcomes.insert(object.inode, Err(format!("{error:#}")))),
            }
        }
        let Some(masters) = requests.first().map(|first| self.cells.owner(first.inode)) else { return };
        let takes_batches = *self.takes_batches.entry(masters.cell()).or_insert_with(|| {
            let status = admin::call_leader(&masters, &pb::ClusterStatusRequest {});
            status.is_ok_and(|status| status.level >= FormatVersion::INTEGRITY.raw().into())
        });
        // A call may handle only the first requests, so the loop continues with the rest.
        let mut rest = &requests[..];
        while !rest.is_empty() {
            let outcomes =
                if takes_batches { send_together(&masters, rest) } else { send_singly(&masters, rest) };
            let (done, later) = rest.split_at(outcomes.len().clamp(1, rest.len()));
            let explained =
                outcomes.into_iter().map(|outcome| outcome.map_err(|why| format!("{REMEDY}: {why}")));
            self.outcomes.extend(done.iter().map(|object| object.inode).zip(explained));
            rest = later;
        }
    }
}

/// Returns the outcomes of the first requests.
fn send_together(masters: &Masters, requests: &[pb::RestoreTrashRequest]) -> Vec<Outcome> {
    let outcome = |restored: schema::RestoredObject| match restored.errno {
        0 => Ok(restored.inode),
        errno => Err(io::Error::from_raw_os_error(errno.cast_signed()).to_string()),
    };
    match admin::call_leader(masters, &schema::RestoreTrashBatchRequest { objects: requests.to_vec() }) {
        Ok(reply) => reply.objects.into_iter().map(outcome).collect(),
        Err(error) => vec![Err(format!("{error:#}")); requests.len()],
    }
}

/// Like `send_together`, with one call for each request, for format versions below 21.
fn send_singly(masters: &Masters, requests: &[pb::RestoreTrashRequest]) -> Vec<Outcome> {
    let send = |request: &pb::RestoreTrashRequest| {
        admin::call_leader(masters, request).map(|reply| reply.inode).map_err(|error| format!("{error:#}"))
    };
    admin::in_parallel(&requests[..requests.len().min(CONCURRENCY)], send)
}
