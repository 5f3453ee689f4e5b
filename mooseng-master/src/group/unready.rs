//! The reasons why a group cannot serve a request.

use mooseng_types::CellId;

use crate::raft::{ChangeError, ProposeError};

/// A refusal by a group. The request had no effect unless the variant says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unready {
    /// The request must go to the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// There is no state yet.
    #[error("the cluster is being bootstrapped")]
    Founding,
    /// The leader cannot yet rule out that another master leads.
    #[error("a majority has not confirmed the leader yet")]
    NoMajority,
    /// The proposal may or may not have been committed.
    #[error("the leader has changed; send the request again")]
    LeaderChanged,
    /// The proposal is not in the log.
    #[error("another leader's entry replaced this one; send the request again")]
    Replaced,
    /// Too much data is waiting for the disks.
    #[error(transparent)]
    Overloaded(ProposeError),
    /// A membership change cannot be accepted now.
    #[error(transparent)]
    MembershipChange(#[from] ChangeError),
    /// The group of a cell is hosted elsewhere.
    #[error("this master does not host {0}")]
    OtherCell(CellId),
    /// The command is too long; a retry cannot succeed.
    #[error("a command of {bytes} bytes is too long for the log")]
    TooLong {
        /// Its length.
        bytes: usize,
    },
}
