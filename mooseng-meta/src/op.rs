//! Command implementations. Each validates before it modifies: there is no rollback, so no `?` may follow the first
//! change.

pub(crate) mod acl;
pub(crate) mod adopt;
pub(crate) mod allocation;
mod as_of;
pub(crate) mod attr;
pub(crate) mod cell;
pub(crate) mod chunk_reservation;
pub(crate) mod class;
pub(crate) mod commit;
pub(crate) mod confine;
pub(crate) mod conflict;
mod content_tag;
pub(crate) mod create;
pub(crate) mod credit;
mod deletion_guard;
pub(crate) mod detached;
pub(crate) mod doubtful_holes;
pub(crate) mod event;
pub(crate) mod export_table;
mod failback;
pub(crate) mod fallocate;
pub(crate) mod grant;
pub(crate) mod index;
pub(crate) mod inherit;
pub(crate) mod inline;
pub(crate) mod install;
pub(crate) mod join_token;
pub(crate) mod lapse;
pub(crate) mod lease;
pub(crate) mod links;
pub(crate) mod local;
pub(crate) mod lock;
pub(crate) mod lost_found;
pub(crate) mod member;
pub(crate) mod members;
pub(crate) mod mirror_map;
pub(crate) mod pin;
pub(crate) mod places;
pub(crate) mod private_copy;
mod protection;
pub(crate) mod quota;
pub(crate) mod rate_limit;
pub(crate) mod reap;
pub(crate) mod region;
pub(crate) mod reinstate;
pub(crate) mod rename;
pub(crate) mod replica;
pub(crate) mod reserve;
pub(crate) mod restriction;
pub(crate) mod role;
pub(crate) mod s3_key;
pub(crate) mod security;
pub(crate) mod setting;
pub(crate) mod share_chunks;
pub(crate) mod shared;
pub(crate) mod shared_map;
mod sharing;
pub(crate) mod snapshot;
mod stack;
pub(crate) mod stage;
pub(crate) mod staged_patch;
pub(crate) mod stand_in;
pub(crate) mod successor;
mod suspension;
pub(crate) mod tail;
pub(crate) mod timeline;
pub(crate) mod trash;
mod tree_changes;
pub(crate) mod tree_job;
pub(crate) mod tree_snapshot;
pub(crate) mod tree_sweep;
pub(crate) mod unlink;
pub(crate) mod unnamed;
pub(crate) mod usage;
pub(crate) mod view;
pub(crate) mod xattr;

use mooseng_types::{FileName, InodeId, TimeNs};

use crate::tables::Tables;

/// Stores what the commands of a log entry have only noted.
pub(crate) fn end_entry(tables: &mut Tables) {
    deletion_guard::end_entry(tables);
    usage::settle(tables);
    snapshot::end_entry(tables);
    tables.rows.trees.covers.clear();
}

/// A change to a directory's counts.
#[derive(Clone, Copy)]
struct DirChange {
    /// Change in the number of entries.
    entries: i64,
    /// Change in the number of subdirectories.
    subdirs: i32,
}

/// Updates a directory's counts and times after its entries have changed.
fn change_dir(tables: &mut Tables, stamp: TimeNs, dir: InodeId, change: DirChange) {
    let Some(mut row) = tables.inode(dir) else { return };
    row.size = row.size.saturating_add_signed(change.entries);
    row.nlink = row.nlink.saturating_add_signed(change.subdirs);
    row.touch(stamp);
    tables.put_inode(dir, &row);
}

/// A name in a directory.
#[derive(Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) dir: InodeId,
    pub(crate) name: &'a FileName,
}
