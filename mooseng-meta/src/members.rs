//! The members of a shared directory, according to one member's own log (docs/design/shared-directories.md).

use std::collections::BTreeSet;

use mooseng_types::CellId;

/// The maximum number of members of a shared directory at one time.
pub const MEMBERS_MAX: usize = 8;

/// The other members of this cell's directory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// The cells with which it exchanges rounds.
    pub peers: BTreeSet<CellId>,
    /// The cells from which it accepts no further round. They are never admitted again.
    pub evicted: BTreeSet<CellId>,
}

/// How a new cell enters a shared directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewMember {
    /// The other members.
    pub peers: Vec<CellId>,
    /// Whether the directory is new. Otherwise the cell is incomplete until it has merged a round.
    pub is_founder: bool,
}

/// The place of a member that is to be created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberSite {
    /// Its region.
    pub region: String,
    /// The node numbers of its voters, ascending.
    pub voters: Vec<u64>,
}
