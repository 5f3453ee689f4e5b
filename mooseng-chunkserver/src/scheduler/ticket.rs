//! The description of a job for the scheduler: who is charged for it, and what it does to the disk.

use mooseng_protocol::token::{self, Priority};
use mooseng_types::{ChunkVersion, ReplicaId, SessionId};

/// Who is charged for a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Owner {
    /// A mount or a gateway, also when another server forwards its write.
    Client(SessionId),
    /// The server's own short jobs, and an administrator's requests. They share like one more client.
    Server,
    /// The transfers of repair and of moves.
    Background(Priority),
    /// Scrubbing, deletions and the server's other long jobs.
    Maintenance,
}

/// What a job does to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// It reads or writes. Several at once finish no sooner on a disk that one keeps busy.
    Transfer,
    /// It syncs or changes metadata. Several at once share a commit of the file system.
    Commit,
}

/// The bytes that a long read or a write of whole blocks transfers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    pub(crate) replica: ReplicaId,
    pub(crate) version: ChunkVersion,
    pub(crate) start: u64,
    pub(crate) end: u64,
}

impl Extent {
    /// Whether two writes of one copy have the same result in either order.
    pub(super) fn commutes_with(self, other: Self) -> bool {
        self.version == other.version && (self.end <= other.start || other.end <= self.start)
    }

    pub(super) fn continues(self, earlier: Self) -> bool {
        self.replica == earlier.replica && self.start == earlier.end
    }
}

/// What the scheduler knows of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// Who is charged for it.
    pub owner: Owner,
    /// What it does to the disk.
    pub access: Access,
    /// The copy whose ordered jobs take effect in arrival order; `None` if the job may run at any time.
    pub ordered_by: Option<ReplicaId>,
    /// What it transfers. An ordered job without an extent runs alone.
    pub extent: Option<Extent>,
}

/// A class of work, which has a guaranteed share of the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Class {
    Clients,
    Background(Priority),
    Maintenance,
}

impl Owner {
    /// Returns the owner of a request whose verified token has this session and these bytes.
    pub(crate) fn of_token(session: SessionId, bytes: &[u8]) -> Self {
        match token::priority(bytes) {
            Some(priority) => Self::Background(priority),
            // The leader's own tokens have no session. Those of an earlier release have no priority either.
            None if session.raw() == 0 => Self::Background(Priority::Repair),
            None => Self::Client(session),
        }
    }

    pub(super) fn class(self) -> Class {
        match self {
            Self::Client(_) | Self::Server => Class::Clients,
            Self::Background(priority) => Class::Background(priority),
            Self::Maintenance => Class::Maintenance,
        }
    }
}

impl Ticket {
    /// Returns the ticket of a read or write that needs no order.
    #[must_use]
    pub fn transfer(owner: Owner) -> Self {
        Self { owner, access: Access::Transfer, ordered_by: None, extent: None }
    }

    /// Returns the ticket of a sync or a change of metadata that needs no order.
    #[must_use]
    pub fn commit(owner: Owner) -> Self {
        Self { owner, access: Access::Commit, ordered_by: None, extent: None }
    }
}

impl Class {
    pub(super) const COUNT: usize = 5;

    pub(super) fn index(self) -> usize {
        match self {
            Self::Clients => 0,
            Self::Background(Priority::Urgent) => 1,
            Self::Background(Priority::Repair) => 2,
            Self::Background(Priority::Low) => 3,
            Self::Maintenance => 4,
        }
    }

    /// Beside busy clients, urgent repair gets 60% of the disk, other repair 40%, and moves and maintenance 10% each.
    pub(super) fn weight(self) -> u32 {
        match self {
            Self::Clients => 18,
            Self::Background(Priority::Urgent) => 27,
            Self::Background(Priority::Repair) => 12,
            Self::Background(Priority::Low) | Self::Maintenance => 2,
        }
    }
}
