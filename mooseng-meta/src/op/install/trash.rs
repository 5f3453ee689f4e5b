//! Makes a mirror's trash follow its source's.

use mooseng_types::{InodeId, TimeNs};

use super::pass::{Progress, Run};
use crate::codec::v1::row::decode;
use crate::history::Author;
use crate::key;
use crate::op::trash;
use crate::snapshot::{Record, TrashRecord};
use crate::trash_row::TrashRow;

/// Continues the pass over the objects: runs `install`, and then purges what the source has purged. A round with a base
/// lists each purged object as `Gone`. A full round just lacks it, so this cell's own trash (table `w`) is scanned
/// instead.
pub(super) fn purge_after(run: &mut Run<'_>, install: impl FnOnce(&mut Run<'_>) -> Progress) -> Progress {
    // Either prefix sorts after the staged objects that `install` visits, so one position serves the whole pass. If the
    // position has the prefix, `install` has finished.
    let prefix = if run.round.is_full() { b"w".to_vec() } else { key::install::trash(run.source) };
    if !run.round.resume.starts_with(&prefix) && !install(run)? {
        return Ok(false);
    }
    if !run.tables.namespace().is_trash_mirrored() {
        return Ok(true);
    }
    run.each(&prefix, |run, key, value| {
        if run.round.is_full() {
            let inode = InodeId::from_raw(key::number_at(key, 1));
            // A cell is incomplete after a failback, and the source may then never have had the file, so it stays. A
            // directory is purged all the same, because an outdated one could form a cycle.
            let is_kept = !run.tables.role.is_complete && run.tables.need_dir(inode).is_err();
            if !is_kept && !run.omits(inode) && staged(run, inode).is_none() {
                trash::purge(run.tables, &[inode]);
            }
        } else if let Record::Gone { object } = decode(key, value) {
            let inode = object.in_cell(run.tables.cell);
            trash::purge(run.tables, &[inode]);
        }
        Ok(())
    })
}

/// Moves an object without a name to the trash, if the source has it there. Returns whether it was moved.
pub(super) fn take(run: &mut Run<'_>, stamp: TimeNs, inode: InodeId) -> bool {
    let Some(TrashRecord { parent, name, deleted, end, left_s, .. }) = staged(run, inode) else {
        return false;
    };
    // An omitted file's older version must not pass for the one that was deleted.
    if run.omits(inode) {
        return false;
    }
    // `end` is by the source's clock. The expiry here is instead the remaining retention from now on, in steady time,
    // and the row stores the difference.
    let due = run.tables.clock.steady(stamp).plus_ms((u64::from(left_s) + 1) * 1000);
    let offset_ns = end.raw().saturating_sub(due.raw());
    let parent = parent.in_cell(run.tables.cell);
    trash::enter(
        run.tables,
        inode,
        &TrashRow { deleted, end, offset_ns, parent, name, deleter: Author::default() },
    );
    true
}

/// Returns the round's record that the source has this object in its trash.
fn staged(run: &Run<'_>, inode: InodeId) -> Option<TrashRecord> {
    match run.tables.row(&key::install::trashed(run.source, inode.count()))? {
        Record::Trashed(record) => Some(*record),
        _ => None,
    }
}
