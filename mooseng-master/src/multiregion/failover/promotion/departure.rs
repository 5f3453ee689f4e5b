//! Decides a member's next step when it is to leave a shared directory. Pure.
//!
//! ```text
//! Steady -> Flushing -> Frozen -> sealed        either wait may end in Steady
//! ```
//!
//! As in a planned promotion, the mounts flush and the cell ships a last round. Any peer can be the successor. A
//! *round* is one transfer of a member's changes to another member, its *peer* (`docs/design/mirrors.md`).

use std::time::Duration;

use mooseng_meta::{Command, MemberCommand, RoleCommand, RoleStage, RoleState, SessionRow};
use mooseng_types::CellId;

use super::{FLUSH_TIMEOUT, LAST_ROUND_TIMEOUT, Promotion};

/// What the leader of an unsealed member knows.
#[derive(Clone, Copy, Debug)]
pub struct Departure<'a> {
    /// Its logged role.
    pub own: RoleState,
    /// The attempt at removal that it has yet to answer, according to this master's cell map.
    pub attempt: Option<u64>,
    /// The sessions that must flush.
    pub sessions: &'a [SessionRow],
    /// Whether a peer has all its changes, and no merge can add to them.
    pub has_nothing_unique: bool,
}

impl Promotion {
    /// Returns the steps that refuse an attempt because no other member has this one's trash.
    pub(crate) fn keep_for_trash(&mut self, cell: CellId, attempt: u64) -> [MemberCommand; 2] {
        self.failure = format!(
            "no other member has its trash: restore what you need, and run `mooseng --cell {} trash purge --all`",
            cell.raw()
        );
        [MemberCommand::Stay, MemberCommand::Answer(attempt)]
    }

    /// Returns the step of a departure that is due. [`Self::failure`] explains a refusal.
    pub fn next_departure(&mut self, now: Duration, view: &Departure<'_>) -> Option<Command> {
        let own = view.own;
        let waited = self.time_in_stage(view.own, now);
        let Some(attempt) = view.attempt else {
            // The map shows no attempt. Either this master's map lags, or a forced recovery has lost the attempt. So a
            // departure that has begun is abandoned, but only after a timeout.
            return (own.stage != RoleStage::Steady && waited >= FLUSH_TIMEOUT)
                .then(|| MemberCommand::Stay.into());
        };
        // An arm that does not return ends the attempt, and yields the reason for its failure: empty after a success.
        self.failure = match own.stage {
            RoleStage::Steady => return Some(MemberCommand::Leave(attempt).into()),
            // The pair describes the mounts that have not answered, and those whose flush has failed.
            RoleStage::Flushing => match self.unflushed(view.sessions, own.attempt) {
                (_, Some(failed)) => failed,
                (None, None) => return Some(RoleCommand::Freeze(own.attempt).into()),
                (Some(_), None) if waited < FLUSH_TIMEOUT => return None,
                (Some(silent), None) => format!("{silent}; see `mooseng session list`"),
            },
            // The cell is frozen, and waits for a peer to receive its last round.
            _ if view.has_nothing_unique => String::new(),
            _ if waited < LAST_ROUND_TIMEOUT => return None,
            _ => "it has changes or data that the other members lack".into(),
        };
        Some(MemberCommand::Answer(attempt).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(stage: RoleStage, has_nothing_unique: bool) -> Departure<'static> {
        let own = RoleState { stage, attempt: 1, ..RoleState::default() };
        Departure { own, attempt: Some(9), sessions: &[], has_nothing_unique }
    }

    #[test]
    fn member_answers_once_a_peer_has_its_changes() {
        let mut promotion = Promotion::default();
        let mut next = |stage, is_shipped| promotion.next_departure(Duration::ZERO, &view(stage, is_shipped));
        assert_eq!(next(RoleStage::Steady, true), Some(MemberCommand::Leave(9).into()));
        assert_eq!(next(RoleStage::Flushing, true), Some(RoleCommand::Freeze(1).into()));
        assert_eq!(next(RoleStage::Frozen, false), None);
        assert_eq!(next(RoleStage::Frozen, true), Some(MemberCommand::Answer(9).into()));
        assert_eq!(promotion.failure(), "");
    }

    #[test]
    fn member_does_not_stay_read_only() {
        for (attempt, step) in [(Some(9), MemberCommand::Answer(9)), (None, MemberCommand::Stay)] {
            let mut promotion = Promotion::default();
            let view = Departure { attempt, ..view(RoleStage::Frozen, false) };
            assert_eq!(promotion.next_departure(Duration::ZERO, &view), None);
            assert_eq!(
                promotion.next_departure(LAST_ROUND_TIMEOUT.max(FLUSH_TIMEOUT), &view),
                Some(step.into())
            );
            assert_eq!(promotion.failure().is_empty(), attempt.is_none());
        }
    }
}
