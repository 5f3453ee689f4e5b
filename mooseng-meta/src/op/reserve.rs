//! Inode number reservations for clients that create objects locally and report them later.

use mooseng_types::{ExportId, FormatVersion, FsError, InodeId, TimeNs};

use crate::codec::v1::row::{Number, Reserved, decode};
use crate::confinement;
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Inode numbers per reservation. The first is a multiple of this value.
pub const RESERVED_INODES: u64 = 4096;

/// Age in nanoseconds after which the rest of a reservation expires.
const EXPIRY_NS: i64 = 24 * 3600 * 1_000_000_000;
/// The expiry age when sessions can be reclaimed; longer than the highest `session_reclaim`.
const RECLAIM_EXPIRY_NS: i64 = 8 * EXPIRY_NS;
/// Maximum reservations expired per command.
const EXPIRED_MAX: usize = 16;

/// Reserves the next range and expires some old reservations.
pub(crate) fn reserve(tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
    let count = tables.counters.next_inode.next_multiple_of(RESERVED_INODES);
    // This refuses a range whose last number the cell does not own.
    tables.cells().own_inode(count + RESERVED_INODES - 1)?;
    let first = tables.cells().own_inode(count)?;

    tables.counters.next_inode = count + RESERVED_INODES;
    let oldest = tables.rows.collect(key::RESERVATIONS, &[], EXPIRED_MAX, |key, value| {
        let Reserved { at, .. } = decode(key, value);
        (key.to_vec(), at)
    });
    let expiry_ns =
        if tables.format_version >= FormatVersion::RECLAIM { RECLAIM_EXPIRY_NS } else { EXPIRY_NS };
    let steady = tables.clock.steady(stamp);
    for (key, at) in oldest {
        if steady.raw().saturating_sub(at.raw()) > expiry_ns {
            delete(tables, InodeId::from_raw(key::number_at(&key, 1)));
        }
    }
    put(tables, first, Reserved { next: first, at: steady });
    if let Some((_, confinement)) = tables.context.confined {
        tables.rows.put(
            &confinement::rows::reservation(first),
            Number(confinement.export.raw().into()).encode().into(),
        );
    }
    Ok(Reply::Inodes(first))
}

fn delete(tables: &mut Tables, first: InodeId) {
    tables.rows.delete(&key::reservation(first));
    let owner = confinement::rows::reservation(first);
    if tables.rows.contains(&owner) {
        tables.rows.delete(&owner);
    }
}

fn put(tables: &mut Tables, of: InodeId, reserved: Reserved) {
    tables.rows.put(&key::reservation(first_of(of)), reserved.encode().into());
}

fn first_of(inode: InodeId) -> InodeId {
    InodeId::from_raw(inode.raw() / RESERVED_INODES * RESERVED_INODES)
}

/// The reservation that still contains `inode`; `ESTALE` if there is none.
pub(crate) fn reservation_of(tables: &Tables, inode: InodeId) -> Result<Reserved, FsError> {
    reservation_for(tables, inode, tables.context.confined.map(|(_, confinement)| confinement.export))
}

/// Like `reservation_of`, for a session of this export, which may use only that export's reservations. Otherwise it could
/// receive the data that another client writes to its own new file.
pub(crate) fn reservation_for(
    tables: &Tables,
    inode: InodeId,
    export: Option<ExportId>,
) -> Result<Reserved, FsError> {
    let owner = || tables.row(&confinement::rows::reservation(first_of(inode))).map(|Number(owner)| owner);
    if export.is_some_and(|export| owner() != Some(export.raw().into())) {
        return Err(FsError::Stale);
    }
    let reserved: Option<Reserved> = tables.row(&key::reservation(first_of(inode)));
    reserved.filter(|reserved| inode >= reserved.next).ok_or(FsError::Stale)
}

/// Consumes a number and discards the unused ones before it, because objects arrive in inode order. Returns `ESTALE` if
/// it is not currently reserved.
pub(crate) fn take(tables: &mut Tables, inode: InodeId) -> Result<InodeId, FsError> {
    let reserved = reservation_of(tables, inode)?;
    let next = InodeId::from_raw(inode.raw() + 1);
    if first_of(next) == first_of(inode) {
        put(tables, inode, Reserved { next, ..reserved });
    } else {
        delete(tables, first_of(inode));
    }
    tables.counters.totals.inodes += 1;
    Ok(inode)
}
