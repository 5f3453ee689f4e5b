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
    pub(super) fn run_within_quotas(&self, t: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        let outer = t.context.is_write_back;
        t.context.is_write_back |= self.is_write_back();
        if !t.context.is_write_back {
            // The earlier changes of a batch count.
            usage::settle(t);
        }
        let result = self.check_quotas(t).and_then(|()| self.dispatch(t, stamp));
        t.context.is_write_back = outer;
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

    fn check_quotas(&self, t: &Tables) -> Result<(), FsError> {
        match self {
            Self::Own(delegated) => delegated.change().check_quotas(t),
            Self::Name(command) => check_name(t, command),
            Self::Attr(AttrCommand::SetAttr { inode, change, .. }) => check_attributes(t, *inode, change),
            Self::Content(command) => check_content(t, command),
            Self::Trash(TrashCommand::Restore { inode, parent, .. }) => check_first_name(t, *inode, *parent),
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
fn accounts(t: &Tables, place: InodeId, uid: u32, gid: u32) -> Vec<Account> {
    [t.quotas_around(place), vec![Account::User(uid), Account::Group(gid)]].concat()
}

fn check_name(t: &Tables, command: &NameCommand) -> Result<(), FsError> {
    match *command {
        NameCommand::Create { parent, ref name, uid, gid, .. } if t.dentry(parent, name).is_none() => {
            check_create(t, parent, uid, gid)
        }
        NameCommand::Link { inode, new_parent, .. } => match t.inode(inode) {
            Some(row) if row.nlink == 0 => check_first_name(t, inode, new_parent),
            _ => check_move(t, inode, new_parent),
        },
        NameCommand::Rename { parent, new_parent, .. } => check_move(t, parent, new_parent),
        NameCommand::Whiteout { parent, new_parent, uid, gid, .. } => {
            check_move(t, parent, new_parent).and(check_create(t, parent, uid, gid))
        }
        NameCommand::Replace(ref replacement) => {
            replacement.steps().try_for_each(|step| step.check_quotas(t))
        }
        NameCommand::RemoveAs { ref change, .. } => check_name(t, change),
        // The name exists, so the command creates nothing.
        NameCommand::Create { .. } => Ok(()),
        // The file counts from its first name on.
        NameCommand::CreateUnnamed { .. } | NameCommand::CreatePrepaid { .. } => Ok(()),
        // Only shared cells have conflicts, and they have no quotas.
        NameCommand::Resolve(_) => Ok(()),
        NameCommand::Unlink { .. } | NameCommand::Rmdir { .. } => Ok(()),
    }
}

/// The alias of `lost+found` has no inode, so a rescue always passes.
fn check_create(t: &Tables, parent: InodeId, uid: u32, gid: u32) -> Result<(), FsError> {
    let Some(directory) = t.inode(parent) else { return Ok(()) };
    let gid = if directory.mode & SET_GID == 0 { gid } else { directory.gid };
    t.check_growth(&accounts(t, parent, uid, gid), |_| Amount::object(0), t.context.is_write_back)
}

fn check_first_name(t: &Tables, inode: InodeId, parent: InodeId) -> Result<(), FsError> {
    let Some(row) = t.inode(inode).filter(|row| row.nlink == 0 && !row.is_prepaid()) else { return Ok(()) };
    t.check_growth(&accounts(t, parent, row.uid, row.gid), |counts| Usage::of(&row).amount(counts), false)
}

/// Clients have spent the credit of an object's present quotas on its dirty data, so it must stay under those.
fn check_move(t: &Tables, from: InodeId, to: InodeId) -> Result<(), FsError> {
    let stays = from == to
        || t.context.is_write_back
        || t.inode(from).and(t.inode(to)).is_none()
        || t.quotas_around(from) == t.quotas_around(to);
    if stays { Ok(()) } else { Err(FsError::CrossDevice) }
}

fn check_attributes(t: &Tables, inode: InodeId, change: &SetAttr) -> Result<(), FsError> {
    let Some(row) = t.inode(inode) else { return Ok(()) };
    let user = change.uid.filter(|uid| *uid != row.uid).map(Account::User);
    let group = change.gid.filter(|gid| *gid != row.gid).map(Account::Group);
    let whole = |counts| {
        let resized = change.size.filter(|_| counts == ByteCount::Length);
        resized.map_or_else(|| Usage::of(&row).amount(counts), Amount::object)
    };
    t.check_growth(&user.into_iter().chain(group).collect::<Vec<_>>(), whole, t.context.is_write_back)?;
    check_length(t, inode, change.size.unwrap_or(0), false)
}

fn check_content(t: &Tables, command: &ContentCommand) -> Result<(), FsError> {
    let inode = command.inode();
    if t.inode(inode).is_some_and(|row| row.is_prepaid()) {
        return Ok(());
    }
    let end = match command {
        ContentCommand::Fallocate(fallocate) if !fallocate.keep_size => {
            return check_length(t, inode, fallocate.offset.saturating_add(fallocate.length), false);
        }
        ContentCommand::Share(share) => {
            return check_length(t, inode, share.end(), false).and(check_data(t, inode, share.end()));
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
    check_length(t, inode, end, true).and(check_data(t, inode, end))
}

/// Checks a change that may give a file more data, up to `end`. Only the client knows how much, so this merely stops a
/// session that has exhausted its overdraft.
fn check_data(t: &Tables, inode: InodeId, end: u64) -> Result<(), FsError> {
    let may_grow = |row: &InodeRow| row.is_file() && end > 0 && (end > row.size || row.allocated.is_some());
    let Some(row) = t.inode(inode).filter(may_grow) else { return Ok(()) };
    t.check_growth(
        &accounts(t, inode, row.uid, row.gid),
        |counts| Amount::of_bytes(counts.choose(0, 1)),
        true,
    )
}

fn check_length(t: &Tables, inode: InodeId, length: u64, is_write_back: bool) -> Result<(), FsError> {
    let Some(row) = t.inode(inode).filter(|row| row.is_file() && length > row.size) else { return Ok(()) };
    let growth = |counts: ByteCount| Amount::of_bytes(counts.choose(length - row.size, 0));
    t.check_growth(&accounts(t, inode, row.uid, row.gid), growth, is_write_back)
}
