//! Checks commands against the quotas. A missing object passes, so that the command reports it.
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use mooseng_types::quota::{Account, Amount, ByteCount};
use mooseng_types::{FsError, InodeId, SetAttr, TimeNs};

use super::exempt::exempt_commands;
use super::{AttrCommand, ClassCommand, Command, ContentCommand, NameCommand, TrashCommand};
use crate::inode::InodeRow;
use crate::op::usage;
use crate::reply::Reply;
use crate::tables::Tables;
use crate::usage::Usage;

const SET_GID: u16 = 0o2000;

impl Command {
    /// Executes the command in a cell that has quotas.
    pub(super) fn run_within_quotas(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        // A command can contain others. They inherit the flag, which is restored afterwards.
        let outer = tables.context.is_write_back;
        tables.context.is_write_back |= self.is_write_back();
        if !tables.context.is_write_back {
            // The totals are brought up to date first, so that the earlier changes of a batch count against the quotas.
            usage::settle(tables);
        }
        let result = self.check_quotas(tables).and_then(|()| self.dispatch(tables, stamp));
        tables.context.is_write_back = outer;
        result
    }

    /// Whether a client has already reported the change to a program as done.
    fn is_write_back(&self) -> bool {
        match self {
            Self::Own(_) | Self::Late(_) => true,
            Self::Name(_)
            | Self::Attr(_)
            | Self::Content(_)
            | Self::Repair(_)
            | Self::Cluster(_)
            | Self::Class(_)
            | Self::Trash(_)
            | Self::Batch(_)
            | Self::Lock(_) => false,
        }
    }

    fn check_quotas(&self, tables: &Tables) -> Result<(), FsError> {
        match self {
            Self::Own(delegated) => delegated.change().check_quotas(tables),
            Self::Name(command) => check_name(tables, command),
            Self::Attr(AttrCommand::SetAttr { inode, change, .. }) => {
                check_attributes(tables, *inode, change)
            }
            Self::Content(command) => check_content(tables, command),
            Self::Trash(TrashCommand::Restore { inode, parent, .. }) => {
                check_first_name(tables, *inode, *parent)
            }
            // The changes inside these are checked when they run.
            Self::Batch(_) | Self::Late(_) | Self::Lock(_) => Ok(()),
            // Quotas count only inodes and bytes.
            Self::Attr(
                AttrCommand::SetXattr { .. }
                | AttrCommand::RemoveXattr { .. }
                | AttrCommand::SetAcl { .. }
                | AttrCommand::SetAccessTime { .. }
                | AttrCommand::SetFlags { .. },
            )
            | Self::Class(ClassCommand::Set { .. })
            | exempt_commands!() => Ok(()),
        }
    }
}

/// Returns the accounts of an object that is at or in `place`.
fn accounts(tables: &Tables, place: InodeId, uid: u32, gid: u32) -> Vec<Account> {
    [tables.accounts().quotas_around(place), vec![Account::User(uid), Account::Group(gid)]].concat()
}

fn check_name(tables: &Tables, command: &NameCommand) -> Result<(), FsError> {
    match *command {
        NameCommand::Create { parent, ref name, uid, gid, .. } if tables.dentry(parent, name).is_none() => {
            check_create(tables, parent, uid, gid)
        }
        NameCommand::Link { inode, new_parent, .. } => match tables.inode(inode) {
            Some(row) if row.nlink == 0 => check_first_name(tables, inode, new_parent),
            _ => check_move(tables, inode, new_parent),
        },
        NameCommand::Rename { parent, new_parent, .. } => check_move(tables, parent, new_parent),
        NameCommand::Whiteout { parent, new_parent, uid, gid, .. } => {
            check_move(tables, parent, new_parent)?;
            check_create(tables, parent, uid, gid)
        }
        NameCommand::Replace(ref replacement) => {
            replacement.steps().try_for_each(|step| step.check_quotas(tables))
        }
        NameCommand::RemoveAs { ref change, .. } => check_name(tables, change),
        // The name exists, so the command creates nothing.
        NameCommand::Create { .. } => Ok(()),
        // The file counts from its first name on.
        NameCommand::CreateUnnamed { .. } | NameCommand::CreatePrepaid { .. } => Ok(()),
        // Only shared cells have conflicts, and they have no quotas.
        NameCommand::Resolve(_) => Ok(()),
        NameCommand::Unlink { .. } | NameCommand::Rmdir { .. } => Ok(()),
    }
}

/// Checks a new object in `parent`. A client rescues objects into `InodeId::LOST_AND_FOUND`, an alias without an inode,
/// so such a create always passes.
fn check_create(tables: &Tables, parent: InodeId, uid: u32, gid: u32) -> Result<(), FsError> {
    let Some(directory) = tables.inode(parent) else { return Ok(()) };
    let gid = if directory.mode & SET_GID == 0 { gid } else { directory.gid };
    tables.accounts().check_growth(
        &accounts(tables, parent, uid, gid),
        |_| Amount::object(0),
        tables.context.is_write_back,
    )
}

/// Checks the growth of the accounts when an object without a name gets one in `parent`.
fn check_first_name(tables: &Tables, inode: InodeId, parent: InodeId) -> Result<(), FsError> {
    let Some(row) = tables.inode(inode).filter(|row| row.nlink == 0 && !row.is_prepaid()) else {
        return Ok(());
    };
    tables.accounts().check_growth(
        &accounts(tables, parent, row.uid, row.gid),
        |counts| Usage::of(&row).amount(counts),
        false,
    )
}

/// Refuses a rename or link that would put an object under other directory quotas. Clients have spent the credit of its
/// present quotas on its dirty data, so it must stay under those.
fn check_move(tables: &Tables, from: InodeId, to: InodeId) -> Result<(), FsError> {
    let is_allowed = from == to
        || tables.context.is_write_back
        || tables.inode(from).is_none()
        || tables.inode(to).is_none()
        || tables.accounts().quotas_around(from) == tables.accounts().quotas_around(to);
    if is_allowed { Ok(()) } else { Err(FsError::CrossDevice) }
}

fn check_attributes(tables: &Tables, inode: InodeId, change: &SetAttr) -> Result<(), FsError> {
    let Some(row) = tables.inode(inode) else { return Ok(()) };
    // A new owner or group is charged for the whole object.
    let user = change.uid.filter(|uid| *uid != row.uid).map(Account::User);
    let group = change.gid.filter(|gid| *gid != row.gid).map(Account::Group);
    let whole = |counts| match change.size {
        Some(size) if counts == ByteCount::Length => Amount::object(size),
        _ => Usage::of(&row).amount(counts),
    };
    tables.accounts().check_growth(
        &user.into_iter().chain(group).collect::<Vec<_>>(),
        whole,
        tables.context.is_write_back,
    )?;
    // Without a new size, the length 0 passes as no growth.
    check_length(tables, inode, change.size.unwrap_or(0), false)
}

fn check_content(tables: &Tables, command: &ContentCommand) -> Result<(), FsError> {
    let inode = command.inode();
    // No quota refuses a prepaid file.
    if tables.inode(inode).is_some_and(|row| row.is_prepaid()) {
        return Ok(());
    }
    // `end` is the least length that the file needs for the new data, or 0 if the command adds none.
    let end = match command {
        ContentCommand::Fallocate(fallocate) if !fallocate.keep_size => {
            return check_length(tables, inode, fallocate.offset.saturating_add(fallocate.length), false);
        }
        ContentCommand::Share(share) => {
            check_length(tables, inode, share.end(), false)?;
            return check_data(tables, inode, share.end());
        }
        ContentCommand::GrantWrite { index, .. } | ContentCommand::GrantParts { index, .. } => {
            index.start() + 1
        }
        ContentCommand::CommitWrite { size_at_least, .. } => *size_at_least,
        ContentCommand::CommitPacked { length, .. } => (*length).into(),
        ContentCommand::WriteInline { offset, data, .. } => u64::from(*offset) + data.len() as u64,
        ContentCommand::Fallocate(_)
        | ContentCommand::JoinChain { .. }
        | ContentCommand::ReleaseLease { .. } => 0,
    };
    check_length(tables, inode, end, true)?;
    check_data(tables, inode, end)
}

/// Checks a change that may give a file more data, up to `end`. Only the client knows how much, so this merely stops a
/// session that has exhausted its overdraft.
fn check_data(tables: &Tables, inode: InodeId, end: u64) -> Result<(), FsError> {
    // A write adds data if it extends the file, or if the file has holes, which `allocated` then shows.
    let may_grow = |row: &InodeRow| row.is_file() && end > 0 && (end > row.size || row.allocated.is_some());
    let Some(row) = tables.inode(inode).filter(may_grow) else { return Ok(()) };
    tables.accounts().check_growth(
        &accounts(tables, inode, row.uid, row.gid),
        // A quota on lengths is charged nothing here, and a quota on allocated bytes one byte.
        |counts| Amount::of_bytes(counts.choose(0, 1)),
        true,
    )
}

/// Checks the growth of a file to `length` bytes, against the quotas that count lengths.
fn check_length(tables: &Tables, inode: InodeId, length: u64, is_write_back: bool) -> Result<(), FsError> {
    let Some(row) = tables.inode(inode).filter(|row| row.is_file() && length > row.size) else {
        return Ok(());
    };
    let growth = |counts: ByteCount| Amount::of_bytes(counts.choose(length - row.size, 0));
    tables.accounts().check_growth(&accounts(tables, inode, row.uid, row.gid), growth, is_write_back)
}
