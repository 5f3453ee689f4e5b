//! Installs one object of a round with its attributes and content, in a single step. Its link count and parent stay as
//! they are; the later passes over the names change those.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mooseng_types::{AclKind, ChunkIndex, FileKind, InodeFlags, InodeId, TimeNs};

use super::pass::{Progress, Run};
use super::staging::{chunk_with, wanted};
use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key;
use crate::op::{allocation, class, links, local, quota};
use crate::snapshot::{Extent, ObjectRecord, Record};
use crate::tables::Tables;

/// The bytes of a value that count as one row of the budget.
const BYTES_PER_ROW: usize = 1024;

/// The staged extended attributes and extents of an object.
#[derive(Default)]
struct Parts {
    xattrs: BTreeMap<Bytes, Bytes>,
    quotas: BTreeMap<Bytes, Bytes>,
    extents: BTreeMap<ChunkIndex, Extent>,
}

pub(super) fn install_all(run: &mut Run<'_>, stamp: TimeNs) -> Progress {
    run.each(&key::install::objects(run.source), |run, key, value| {
        run.spend(value.len() / BYTES_PER_ROW);
        if let Record::Object(record) = decode(key, value)
            && !run.omits(record.object.in_cell(run.tables.cell))
        {
            install(run, stamp, &record);
        }
        Ok(())
    })
}

fn parts_of(run: &Run<'_>, record: &ObjectRecord) -> Parts {
    let mut parts = Parts::default();
    run.tables.rows.scan(&key::install::object(run.source, record.object.count()), &[], &mut |key, value| {
        match decode(key, value) {
            Record::Xattrs { xattrs, .. } => parts.xattrs.extend(xattrs),
            Record::Extents { extents, .. } => {
                parts.extents.extend(extents.into_iter().map(|extent| (extent.index, extent)))
            }
            _ => {}
        }
        true
    });
    // A round carries quotas as extended attributes whose names begin with a NUL.
    parts.quotas = parts.xattrs.extract_if(.., |name, _| name.starts_with(&[0])).collect();
    parts
}

fn install(run: &mut Run<'_>, stamp: TimeNs, record: &ObjectRecord) {
    let inode = record.object.in_cell(run.tables.cell);
    let parts = parts_of(run, record);
    run.spend(parts.xattrs.len() + parts.extents.len());
    let has_data = |extent: &Extent| {
        chunk_with(run.tables, inode, extent).is_some()
            || run.tables.imports().is_staged(run.source, &wanted(inode, record.class, extent))
    };
    if !parts.extents.values().all(has_data) {
        // A chunk has changed or was lost since the publication. The file stays as it is until the next round.
        run.round.has_conflict = true;
        return;
    }
    let old = run.tables.inode(inode);
    let mut row = linked_row(run.tables, inode, record, old);
    if !run.tables.rows.contains(&key::class(row.class)) {
        // The class was removed from the cluster. A page is not staged while its class has yet to be inherited.
        row.class = class::DEFAULT;
    }
    if old.is_none_or(|old| old.class != row.class) {
        if let Some(old) = old {
            run.tables.goals_mut().leave_class(old.class);
        }
        run.tables.goals_mut().join_class(row.class);
    }
    let mut is_changed = set_xattrs(run.tables, inode, &mut row, &parts.xattrs);
    for (kind, value) in [(AclKind::Access, &record.access_acl), (AclKind::Default, &record.default_acl)] {
        is_changed |= set_row(run.tables, &key::acl(inode, kind), value.as_ref());
        row.flags = row.flags.with(kind.flag(), value.is_some());
    }
    match row.kind {
        FileKind::File => {
            // The id may return after the file was reaped. Counting from the time in microseconds keeps the content
            // version above any that a client has cached.
            let first_content = u64::try_from(stamp.raw() / 1000).unwrap_or(0);
            let (old_size, old_content) = old.map_or((0, first_content), |old| (old.size, old.content));
            let used = &mut run.tables.counters.totals.used_bytes;
            *used = (*used - old_size).saturating_add(row.size);
            // Both calls must run, so this uses `|`.
            let is_rewritten = set_row(run.tables, &key::inline(inode), record.inline.as_ref())
                | set_extents(run, inode, record, &parts.extents)
                | (row.size != old_size);
            row.content = row.content.max(old_content + u64::from(is_rewritten));
            allocation::count_shipped_data(run.tables, inode, &mut row);
            if old.is_some_and(|old| old.class != row.class || old.nlink == 0) {
                // The goal of the chunks depends on the class, and on whether the file is in the trash. Either may have
                // changed.
                let chunks = run.tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX);
                run.tables.touched.chunks.extend(chunks.into_iter().map(|(_, chunk)| chunk));
            }
        }
        FileKind::Symlink => is_changed |= set_row(run.tables, &key::target(inode), record.target.as_ref()),
        FileKind::Directory => {
            local::unmark(run.tables, inode);
            quota::install(run.tables, inode, &parts.quotas);
        }
        _ => {}
    }
    if is_changed || old != Some(row) {
        run.tables.put_inode(inode, &row);
    }
}

/// Returns the record's row with the links that the object has in this cell. An object that is new or was deleted here
/// is marked as *unnamed*, until a later pass gives it a name.
fn linked_row(tables: &mut Tables, inode: InodeId, record: &ObjectRecord, old: Option<InodeRow>) -> InodeRow {
    let mut row = record.row(tables.cell);
    for flag in [InodeFlags::LINKABLE, InodeFlags::JUNCTION, InodeFlags::PINNED] {
        row.flags = row.flags.with(flag, false);
    }
    row.flags = row.flags.with(InodeFlags::SNAPSHOT, tables.rows.trees.of(inode).next().is_some());
    let mut links = old.unwrap_or(InodeRow { nlink: 0, size: 0, parent: InodeId::from_raw(0), ..row });
    if old.is_none() {
        tables.counters.totals.inodes += 1;
        // If the number lies in this cell's own range, the cell must not allocate it again.
        if tables.cells().own_inode(inode.count()).is_ok() {
            tables.counters.next_inode = tables.counters.next_inode.max(inode.count() + 1);
        }
        links::mark_unnamed(tables, inode, &mut links);
    } else if links.nlink == 0 {
        links::revive(tables, inode, &mut links);
    }
    let size = if row.is_dir() { links.size } else { row.size };
    InodeRow { nlink: links.nlink, parent: links.parent, size, ..row }
}

/// Sets or deletes a row. Returns whether it changed.
fn set_row(tables: &mut Tables, key: &[u8], value: Option<&Bytes>) -> bool {
    let differs = tables.rows.get(key).as_ref() != value;
    match value {
        _ if !differs => {}
        Some(value) => tables.rows.put(key, value.clone()),
        None => tables.rows.delete(key),
    }
    differs
}

/// Replaces the extended attributes. Returns whether any changed.
fn set_xattrs(
    tables: &mut Tables,
    inode: InodeId,
    row: &mut InodeRow,
    xattrs: &BTreeMap<Bytes, Bytes>,
) -> bool {
    let prefix = key::xattrs(inode);
    let old =
        tables.rows.collect(&prefix, &[], usize::MAX, |key, _| Bytes::copy_from_slice(&key[prefix.len()..]));
    let names: BTreeSet<&Bytes> = old.iter().chain(xattrs.keys()).collect();
    let listed: usize = xattrs.keys().map(|name| name.len() + 1).sum();
    row.xattr_names = u32::try_from(listed).unwrap_or(u32::MAX);
    let mut is_changed = false;
    for name in names {
        is_changed |= set_row(tables, &key::xattr(inode, name), xattrs.get(name));
    }
    is_changed
}

/// Replaces the extents, keeping the chunks that hold the right bytes. Returns whether any changed.
fn set_extents(
    run: &mut Run<'_>,
    inode: InodeId,
    record: &ObjectRecord,
    extents: &BTreeMap<ChunkIndex, Extent>,
) -> bool {
    let mut is_changed = false;
    for (index, chunk) in run.tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX) {
        if !extents.contains_key(&index)
            && let Some(row) = run.tables.shared_chunks().chunk_in(chunk, (inode, index))
        {
            run.tables.kill_chunk(chunk, row);
            run.spend(1);
            is_changed = true;
        }
    }
    for extent in extents.values() {
        match chunk_with(run.tables, inode, extent) {
            Some((_, row)) if (row.valid_length, &row.holes) == (extent.valid_length, &extent.holes) => {
                continue;
            }
            // The chunk has the right bytes, but is too long or has other holes.
            Some((chunk, mut row)) => {
                run.tables.shared_chunks_mut().preserve_extent(row.position());
                let end = extent.index.start() + u64::from(extent.valid_length);
                run.tables.shared_chunks_mut().shorten_bases(&row, end);
                row.invalidate_beyond(end);
                row.holes.clone_from(&extent.holes);
                run.tables.put_chunk(chunk, &row);
            }
            None => {
                let chunk = run.tables.imports_mut().attach_staged(
                    run.source,
                    &wanted(inode, record.class, extent),
                    extent.holes.clone(),
                );
                match chunk.and_then(|chunk| Some((chunk, run.tables.chunk(chunk)?))) {
                    Some((chunk, row)) => run.tables.cuts_mut().mark_chunk_changed(chunk, &row),
                    None => run.round.has_conflict = true,
                }
            }
        }
        is_changed = true;
    }
    is_changed
}
