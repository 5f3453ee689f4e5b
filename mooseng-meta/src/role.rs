//! Which cell of a junction accepts writes, according to a cell's own log.
//!
//! That cell is the *primary*, and the others are its mirrors. A *promotion* makes a mirror the primary. In a *planned*
//! one, the old primary hands over. A *forced* one deposes it, and it becomes a mirror through a *failback*
//! (docs/design/mirrors.md).

use mooseng_types::{CellId, FileName, InodeId};

/// Names the primary of a junction. Of two roles, the greater one is in force.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Role {
    /// Rises with each promotion. Concurrent forced promotions may choose the same number.
    pub generation: u64,
    /// The cell that accepts writes.
    pub primary: CellId,
}

impl Role {
    /// The role of a cell that never had a mirror. It accepts writes.
    pub const NONE: Self = Self { generation: 0, primary: CellId::ROOT };
}

/// The step of a promotion at which a cell is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoleStage {
    /// No promotion is under way.
    Steady,
    /// The primary waits for its mounts to flush, before a planned promotion.
    Flushing,
    /// The primary is read-only, and waits for its successor to receive the last round.
    Frozen,
    /// The role names this cell, which first finishes or discards the round in progress.
    TakingOver,
    /// The role names another cell after a forced promotion. This cell still accepts what its mounts flush.
    Yielding,
    /// The former primary moves the files that its successor lacks to `lost+found`.
    Preserving,
}

/// A cell's role and its progress in a promotion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RoleState {
    /// The greatest role that the cell has logged.
    pub role: Role,
    /// Its step.
    pub stage: RoleStage,
    /// The mirror that a planned promotion is for, while the stage is `Flushing` or `Frozen`.
    pub successor: Option<CellId>,
    /// The number of times that the cell has asked its mounts to flush; at least 1 once it has been deposed.
    pub attempt: u64,
    /// Whether the cell holds a state that a primary has had: it is the primary, or has installed a round since it was
    /// created or deposed.
    pub is_complete: bool,
    /// Whether the role came from a planned promotion, in which both cells held the same state.
    pub is_planned: bool,
}

impl Default for RoleState {
    fn default() -> Self {
        let role = Role::NONE;
        let stage = RoleStage::Steady;
        Self { role, stage, successor: None, attempt: 0, is_complete: true, is_planned: false }
    }
}

impl RoleState {
    /// Whether `cell`, whose state this is, refuses changes by clients.
    #[must_use]
    pub fn is_read_only(&self, cell: CellId) -> bool {
        match self.stage {
            RoleStage::Steady => self.role != Role::NONE && self.role.primary != cell,
            RoleStage::Flushing | RoleStage::Yielding => false,
            RoleStage::Frozen | RoleStage::TakingOver | RoleStage::Preserving => true,
        }
    }

    /// Whether a mirror has been the primary. It then has files to serve even without a round.
    #[must_use]
    pub fn was_primary(&self) -> bool {
        self.attempt > 0
    }

    /// Whether `cell` has handed over, and has yet to learn the base snapshot of its successor.
    #[must_use]
    pub fn awaits_base(&self, cell: CellId) -> bool {
        self.is_planned && self.role.primary != cell
    }

    /// Returns the number of the request to flush, while mounts must hold back new writes and flush those that they
    /// have accepted.
    #[must_use]
    pub fn flush_attempt(&self) -> Option<u64> {
        matches!(self.stage, RoleStage::Flushing | RoleStage::Yielding).then_some(self.attempt)
    }
}

/// The progress of the walk in which a deposed primary moves its changed files to `lost+found`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Failback {
    /// The number of files that it has kept.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The directories that it is in, from the root.
    pub(crate) path: Vec<WalkedDirectory>,
}

impl Failback {
    /// Whether every name has been visited.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.path.is_empty()
    }
}

/// A directory that a [`Failback`] has entered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct WalkedDirectory {
    pub(crate) inode: InodeId,
    /// The name for its counterpart in `lost+found`.
    pub(crate) name: FileName,
    /// That counterpart, once it is needed.
    pub(crate) copy: Option<InodeId>,
    /// The key from which the walk reads its entries.
    pub(crate) next: Vec<u8>,
}
