//! Commands on file locks.

use mooseng_types::lock::{FILE_LOCKS_MAX, Lock, LockMode};
use mooseng_types::{FileKind, FormatVersion, FsError, InodeId, SessionId, TimeNs};

use super::{Command, CommandBatch, LeaseChanges, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::lock;
use crate::op::view::View;
use crate::reply::Reply;
use crate::tables::Tables;

/// Whether the requesting session may lock a file exclusively. The success of a create does not prove that, because a
/// resent one succeeds without this permission.
fn may_lock(tables: &Tables, inode: InodeId) -> bool {
    tables.context.confined.is_none_or(|(session, confinement)| {
        View::new(tables, confinement, Some(session)).check_lock_mode(inode, LockMode::Exclusive).is_ok()
    })
}

/// A change to the file locks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockCommand {
    /// Sets or removes a lock, unless the file is delegated.
    Set {
        /// The file.
        inode: InodeId,
        /// The lock.
        lock: Lock,
        /// Remove what its owner holds in its range.
        unlock: bool,
    },
    /// Refuses a lock. The stored reply keeps a delayed copy of the request from taking it later.
    Deny,
    /// Lets a client keep a file's locks.
    Delegate {
        /// The file.
        inode: InodeId,
        /// The client's session.
        session: SessionId,
    },
    /// Ends delegations.
    Return {
        /// Their session.
        session: SessionId,
        /// The files, each with the session's locks.
        files: Vec<(InodeId, Vec<Lock>)>,
    },
    /// Takes a session's locks on a file or its delegation, and fences the session.
    Revoke {
        /// The file.
        inode: InodeId,
        /// The holder.
        session: SessionId,
        /// Also if it is not lapsed.
        force: bool,
    },
    /// Confirms that the client knows of revocations.
    Acknowledge {
        /// Its session.
        session: SessionId,
        /// The number of this request.
        seq: u64,
        /// The revoked files.
        inodes: Vec<InodeId>,
    },
    /// Runs a create or a batch, and delegates the locks of files that it creates.
    Create {
        /// The creator.
        session: SessionId,
        /// The positions of these creates in the batch; 0 for a single create.
        positions: Vec<u16>,
        /// The create or the batch.
        change: Box<Command>,
    },
}

impl From<LockCommand> for Command {
    fn from(command: LockCommand) -> Self {
        Self::Lock(command)
    }
}

impl LockCommand {
    /// Returns the command that this one wraps.
    #[must_use]
    #[doc(hidden)]
    pub fn change(&self) -> Option<&Command> {
        if let Self::Create { change, .. } = self { Some(change) } else { None }
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        match self {
            Self::Return { files, .. }
                if files.iter().map(|file| file.1.len()).sum::<usize>() > FILE_LOCKS_MAX =>
            {
                Err(FsError::NoLocks)
            }
            Self::Create { change, .. } if matches!(**change, Command::Lock(_)) => Err(FsError::Invalid),
            _ => self.change().map_or(Ok(()), Command::check),
        }
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        self.change().map_or(FormatVersion::FIRST, Command::format_version).max(FormatVersion::POSIX)
    }

    pub(super) fn lease_changes(&self) -> LeaseChanges {
        match self {
            Self::Revoke { inode, .. } => LeaseChanges::Of(*inode),
            _ => self.change().map_or(LeaseChanges::None, Command::lease_changes),
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if tables.format_version < FormatVersion::POSIX {
            return Err(FsError::NotSupported);
        }
        match self {
            Self::Set { inode, lock, unlock } => lock::set(tables, *inode, *lock, *unlock),
            Self::Deny => Err(FsError::WouldBlock),
            Self::Delegate { inode, session } => lock::delegate(tables, *inode, *session),
            Self::Return { session, files } => Ok(lock::take_back(tables, *session, files)),
            Self::Revoke { inode, session, force } => Ok(lock::revoke(tables, *inode, *session, *force)),
            Self::Acknowledge { session, seq, inodes } => {
                Ok(lock::acknowledge(tables, *session, *seq, inodes))
            }
            Self::Create { session, positions, change } => {
                let response = change.run(tables, stamp)?;
                let responses = match &response {
                    Reply::Batch(responses) => responses.as_slice(),
                    only => std::slice::from_ref(only),
                };
                for created in positions.iter().filter_map(|at| responses.get(usize::from(*at))) {
                    // A delegated create that is resent may find the file locked. Its locks are then not delegated, and
                    // the client learns that from a later lock request.
                    if let Reply::Attr(attr) = created
                        && attr.kind == FileKind::File
                        && tables.locks.file(attr.inode).is_none()
                        && may_lock(tables, attr.inode)
                    {
                        drop(lock::delegate(tables, attr.inode, *session));
                    }
                }
                Ok(response)
            }
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        let mut begin = |tag, session| {
            w.u8(tag);
            w.session(session);
        };
        match self {
            Self::Set { inode, lock, unlock } => {
                begin(if *unlock { tag::UNLOCK } else { tag::LOCK }, lock.owner.session);
                w.inode(*inode);
                w.lock(*lock);
            }
            Self::Deny => w.u8(tag::DENY_LOCK),
            Self::Delegate { inode, session } => {
                begin(tag::DELEGATE_LOCKS, *session);
                w.inode(*inode);
            }
            Self::Return { session, files } => {
                begin(tag::RETURN_LOCKS, *session);
                w.each(files, |w, (inode, locks)| {
                    w.inode(*inode);
                    w.list(locks, Writer::lock);
                });
            }
            Self::Revoke { inode, session, force } => {
                begin(tag::REVOKE_LOCKS, *session);
                w.inode(*inode);
                w.u8((*force).into());
            }
            Self::Acknowledge { session, seq, inodes } => {
                begin(tag::ACKNOWLEDGE_REVOCATION, *session);
                w.var(*seq);
                w.list(inodes, Writer::inode);
            }
            Self::Create { session, positions, change } => {
                begin(tag::CREATE_WITH_LOCKS, *session);
                w.list(positions, |w, at| w.var(at.into()));
                change.encode(w);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        let session = match tag {
            tag::DENY_LOCK => return Ok(Some(Self::Deny)),
            tag::LOCK..=tag::CREATE_WITH_LOCKS => r.session()?,
            _ => return Ok(None),
        };
        Ok(Some(match tag {
            tag::DELEGATE_LOCKS => Self::Delegate { inode: r.inode()?, session },
            tag::RETURN_LOCKS => {
                Self::Return { session, files: r.list(|r| Ok((r.inode()?, r.list(|r| r.lock(session))?)))? }
            }
            tag::REVOKE_LOCKS => Self::Revoke { inode: r.inode()?, session, force: r.bool()? },
            tag::ACKNOWLEDGE_REVOCATION => {
                Self::Acknowledge { session, seq: r.var()?, inodes: r.list(Reader::inode)? }
            }
            tag::CREATE_WITH_LOCKS => {
                let positions = r.list(Reader::narrow)?;
                let tag = r.u8()?;
                // Neither decoder accepts a lock command, which prevents unbounded recursion.
                let change = match CommandBatch::decode(tag, r)? {
                    Some(batch) => batch.into(),
                    None => Command::decode_tagged(tag, r)?,
                };
                Self::Create { session, positions, change: Box::new(change) }
            }
            _ => Self::Set { inode: r.inode()?, lock: r.lock(session)?, unlock: tag == tag::UNLOCK },
        }))
    }
}
