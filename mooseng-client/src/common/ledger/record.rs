//! The ledger's records and their encoding (docs/formats/mount-ledger.md). Pure.
//!
//! The ledger is shared memory in which the process that serves a mount keeps what its successor needs after a crash or
//! an upgrade.

use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};
use mooseng_types::{CellId, InodeId, SessionId};

use crate::common::program::Program;

/// The size of a record.
pub(super) const WORDS: usize = 8;

/// One fact about a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Record {
    /// The cell's locks belong to this session.
    Session(CellId, SessionId),
    /// The kernel's request with this id may have changed something.
    Begun(u64),
    Handle(Handle),
    /// What the end of the process means for up to four objects. A record for fewer objects repeats an inode.
    AtRisk([InodeId; 4], Risks),
    /// The file has locks or a lock delegation.
    Locked {
        inode: InodeId,
        /// The locks apply within the mount only.
        is_local: bool,
        /// The generation of the cell's junction under which they were taken.
        generation: Option<u64>,
    },
    /// A program holds this lock.
    Lock(InodeId, Lock),
    /// The program behind a lock owner of the file, and the owner's status.
    Owner(InodeId, LockOwner, Program, OwnerStatus),
    /// The records of the file's locks are being replaced. A successor that finds this counts those locks as lost.
    Torn(InodeId),
    LockUse(LockUse),
    /// The kernel knows the file by a generation that is higher by this much.
    Renewed(InodeId, u16),
    /// The process with this id has made an unsaved change of the object.
    Author(InodeId, u32),
}

/// An open file of the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handle {
    pub(crate) inode: InodeId,
    pub(crate) number: u64,
    /// The id of the request that opened it. If the kernel repeats that, it never got the handle.
    pub(crate) request: u64,
    /// The flags of `open(2)`.
    pub(crate) flags: i32,
    /// The flags of the reply.
    pub(crate) how: u32,
    /// Every call fails.
    pub(crate) is_fenced: bool,
    /// The next sync fails.
    pub(crate) has_error: bool,
    /// A direct write may have failed, and the kernel may roll it back with a truncation. Only a process that hands the
    /// mount over in an upgrade can rule that out.
    pub(crate) expects_rollback: bool,
}

/// A handle through which an owner has asked for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LockUse {
    pub(crate) inode: InodeId,
    pub(crate) owner: LockOwner,
    pub(crate) handle: u64,
    /// The handle gets no `FLUSH` and the call's descriptor is unknown, so only the `RELEASE` shows that it was closed.
    pub(crate) closes_silently: bool,
    /// An encoded descriptor whose close ends the locks, and whether the lock call used that descriptor.
    pub(crate) watched: Option<([u64; 2], bool)>,
}

/// What is known of a lock owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnerStatus {
    Holding = 0,
    /// The masters may have more locks than it holds.
    Unsettled = 1,
    /// It has lost a lock, and not closed the file yet.
    Fenced = 2,
    /// The same, because another cell has taken over.
    Forfeited = 3,
}

/// A set of consequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Risks(u64);

impl Risks {
    /// Writable handles have lost data.
    pub(crate) const DIRTY: Self = Self(1);
    /// The object's next `fsync` fails.
    pub(crate) const FSYNC: Self = Self(2);
    /// The file has a loss that no `fsync` or `close` has reported.
    pub(crate) const UNREPORTED: Self = Self(4);
    /// The file lacks data, so it must not replace another.
    pub(crate) const DAMAGED: Self = Self(8);
    /// The next sync of the mount fails.
    pub(crate) const SYNC: Self = Self(16);
    /// The session may have write leases in the file.
    pub(crate) const LEASED: Self = Self(32);

    /// Returns these risks if `condition` holds, and otherwise none.
    pub(crate) fn when(self, condition: bool) -> Self {
        if condition { self } else { Self(0) }
    }

    pub(crate) fn has_any(self, of: Self) -> bool {
        self.0 & of.0 != 0
    }

    /// Returns the record of these risks for one object; `None` if there are no risks.
    pub(crate) fn of(self, object: InodeId) -> Option<Record> {
        (self.0 != 0).then_some(Record::AtRisk([object; 4], self))
    }
}

impl std::ops::BitOr for Risks {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Record {
    /// Returns the cell that the record concerns. Word 1 of every record but `Begun` is an inode of that cell.
    pub(crate) fn cell(&self) -> Option<CellId> {
        (!matches!(self, Self::Begun(_))).then(|| InodeId::from_raw(self.encode()[1]).cell())
    }

    pub(super) fn encode(&self) -> [u64; WORDS] {
        let kind = |owner: LockOwner| u64::from(owner.kind == LockKind::Flock);
        let optional = |value: Option<u32>| value.map_or(u64::MAX, u64::from);
        match *self {
            Self::Session(cell, session) => [1, cell.root().raw(), session.raw(), 0, 0, 0, 0, 0],
            Self::Begun(request) => [2, 0, request, 0, 0, 0, 0, 0],
            Self::Handle(Handle {
                inode,
                number,
                request,
                flags,
                how,
                is_fenced,
                has_error,
                expects_rollback,
            }) => {
                let how = u64::from(expects_rollback) << 32 | u64::from(how);
                let flags = flags.cast_unsigned().into();
                [3, inode.raw(), number, request, flags, how, is_fenced.into(), has_error.into()]
            }
            Self::AtRisk([a, b, c, d], risks) => [4, a.raw(), b.raw(), c.raw(), d.raw(), risks.0, 0, 0],
            Self::Locked { inode, is_local, generation } => [
                5,
                inode.raw(),
                is_local.into(),
                generation.is_some().into(),
                generation.unwrap_or(0),
                0,
                0,
                0,
            ],
            Self::Lock(inode, Lock { owner, mode, range, pid }) => {
                let mode = (mode == LockMode::Exclusive).into();
                [6, inode.raw(), owner.id, kind(owner), range.first(), range.last(), mode, pid.into()]
            }
            Self::Owner(inode, owner, Program { process, uid }, standing) => {
                [7, inode.raw(), owner.id, kind(owner), optional(process), optional(uid), standing as u64, 0]
            }
            Self::Renewed(inode, by) => [10, inode.raw(), by.into(), 0, 0, 0, 0, 0],
            Self::Author(inode, process) => [11, inode.raw(), process.into(), 0, 0, 0, 0, 0],
            Self::Torn(inode) => [8, inode.raw(), 0, 0, 0, 0, 0, 0],
            Self::LockUse(LockUse { inode, owner, handle, closes_silently, watched }) => {
                let ([place, identity], is_own) = watched.unwrap_or_default();
                let bits =
                    u64::from(closes_silently) | u64::from(watched.is_some()) << 1 | u64::from(is_own) << 2;
                [9, inode.raw(), owner.id, kind(owner), handle, bits, place, identity]
            }
        }
    }

    pub(super) fn decode([tag, object, a, b, c, d, e, f]: [u64; WORDS]) -> Option<Self> {
        let inode = InodeId::from_raw(object);
        let kind = if b == 0 { LockKind::Posix } else { LockKind::Flock };
        let owner = LockOwner { session: SessionId::from_raw(0), kind, id: a };
        Some(match tag {
            1 => Self::Session(inode.cell(), SessionId::from_raw(a)),
            2 => Self::Begun(a),
            3 => {
                let flags = c as i32;
                let how = d as u32;
                let is_fenced = e != 0;
                let has_error = f != 0;
                let expects_rollback = d >> 32 != 0;
                Self::Handle(Handle {
                    inode,
                    number: a,
                    request: b,
                    flags,
                    how,
                    is_fenced,
                    has_error,
                    expects_rollback,
                })
            }
            4 => Self::AtRisk([object, a, b, c].map(InodeId::from_raw), Risks(d)),
            5 => Self::Locked { inode, is_local: a != 0, generation: (b != 0).then_some(c) },
            6 => {
                let mode = if e == 0 { LockMode::Shared } else { LockMode::Exclusive };
                Self::Lock(inode, Lock { owner, mode, range: LockRange::new(c, d)?, pid: f as u32 })
            }
            7 => {
                let program = Program { process: c.try_into().ok(), uid: d.try_into().ok() };
                let all = [
                    OwnerStatus::Holding,
                    OwnerStatus::Unsettled,
                    OwnerStatus::Fenced,
                    OwnerStatus::Forfeited,
                ];
                Self::Owner(inode, owner, program, all.into_iter().find(|variant| *variant as u64 == e)?)
            }
            8 => Self::Torn(inode),
            9 => {
                let watched = (d & 2 != 0).then_some(([e, f], d & 4 != 0));
                Self::LockUse(LockUse { inode, owner, handle: c, closes_silently: d & 1 != 0, watched })
            }
            10 => Self::Renewed(inode, a as u16),
            11 => Self::Author(inode, a as u32),
            _ => return None,
        })
    }
}
