//! Decides a cell's next step in a promotion or a failback. Pure.
//!
//! ```text
//! planned:  primary  Steady -> Flushing -> Frozen -> Steady (mirror)     either wait may abort to Steady (primary)
//!           mirror   Steady ------------------------> TakingOver -> Steady (primary)
//! forced:   mirror   Steady -> TakingOver -> Steady (primary)
//!           primary  Steady -> Yielding -> Preserving -> Steady (mirror)  once it hears of the greater role
//! ```
//!
//! The stage is in the cell's log. A new leader has lost only the timer and the mounts' answers, which they repeat. The
//! primary's log alone decides a planned promotion, so it never has two writable cells.
//!
//! A *role* names the primary of a junction. Of two roles, the greater one is in force.

mod departure;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Role, RoleCommand, RoleStage, RoleState, SessionRow};
use mooseng_types::{CellId, SessionId};

pub use self::departure::Departure;

/// How long mounts get to flush.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a read-only primary waits for its successor to acknowledge the last round.
pub const LAST_ROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of mounts that one message names.
const NAMED_MAX: usize = 3;

/// What a leader knows of its junction.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The cell.
    pub cell: CellId,
    /// Its logged role.
    pub own: RoleState,
    /// The greatest role in the map and the reports.
    pub heard: Role,
    /// The other cells of the junction.
    pub others: &'a [CellId],
    /// The sessions that must flush.
    pub sessions: &'a [SessionRow],
    /// The role in the successor's report, with the report's age, unless that is stale.
    pub successor: Option<(RoleState, Duration)>,
    /// Whether the successor has acknowledged the cell's present state, and has all its data.
    pub is_caught_up: bool,
    /// Whether a round from a former primary has yet to be finished or discarded.
    pub has_old_round: bool,
    /// Whether a failback has visited every name.
    pub is_preserved: bool,
}

/// A command to log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The command.
    pub command: RoleCommand,
    /// What went wrong, for the operator.
    pub problem: Option<String>,
}

/// A leader's memory of the current stage.
#[derive(Debug, Default)]
pub struct Promotion {
    /// The stage and attempt, and when this leader first saw them.
    entered: Option<(RoleStage, u64, Duration)>,
    /// The sessions' answers to the attempt in `answers_to`: an error, or empty for success.
    answers: BTreeMap<SessionId, String>,
    answers_to: u64,
    /// Why the current attempt was aborted.
    failure: String,
}

impl Promotion {
    /// Records a session's answer to the current attempt. `error` is empty if it has flushed everything.
    pub fn flushed(&mut self, session: SessionId, attempt: u64, error: &str) {
        if self.answers_to != attempt {
            self.answers_to = attempt;
            self.answers.clear();
        }
        let error = &error[..error.floor_char_boundary(mooseng_meta::event::TEXT_MAX)];
        self.answers.insert(session, error.to_owned());
    }

    /// Returns why this leader aborted the last attempt; empty if it did not.
    #[must_use]
    pub fn failure(&self) -> &str {
        &self.failure
    }

    /// Returns the step that is due.
    pub fn next(&mut self, now: Duration, view: &View<'_>) -> Option<Step> {
        let own = view.own;
        let step = |command| Some(Step { command, problem: None });
        if view.heard > own.role {
            return step(RoleCommand::Follow(view.heard));
        }
        let waited = self.time_in_stage(own, now);
        match own.stage {
            RoleStage::Steady => None,
            RoleStage::Flushing | RoleStage::Frozen => {
                let (command, problem) = match self.advance_planned(view, waited)? {
                    Ok(command) => (command, None),
                    Err(why) => (RoleCommand::Abort(own.attempt), Some(why)),
                };
                self.failure = problem.clone().unwrap_or_default();
                Some(Step { command, problem })
            }
            RoleStage::Yielding => {
                let (silent, failed) = self.unflushed(view.sessions, own.attempt);
                let problem =
                    [silent.clone(), failed].into_iter().flatten().reduce(|a, b| format!("{a}; {b}"));
                // The cell has been deposed already, so a failed flush cannot abort anything and is only reported.
                (silent.is_none() || waited >= FLUSH_TIMEOUT)
                    .then_some(Step { command: RoleCommand::Freeze(own.attempt), problem })
            }
            RoleStage::TakingOver | RoleStage::Preserving if view.has_old_round => None,
            RoleStage::TakingOver => step(RoleCommand::TakeOver { subscribers: view.others.to_vec() }),
            RoleStage::Preserving if view.is_preserved => step(RoleCommand::EndFailback),
            RoleStage::Preserving => step(RoleCommand::Preserve),
        }
    }

    /// Returns the time since this leader first saw the stage.
    fn time_in_stage(&mut self, own: RoleState, now: Duration) -> Duration {
        let since = match self.entered {
            Some((stage, attempt, since)) if stage == own.stage && attempt == own.attempt => since,
            _ => now,
        };
        self.entered = Some((own.stage, own.attempt, since));
        now.saturating_sub(since)
    }

    /// Returns the next command of a planned promotion, or the reason to abort it; `None` to wait.
    fn advance_planned(&self, view: &View<'_>, waited: Duration) -> Option<Result<RoleCommand, String>> {
        let own = view.own;
        if own.successor.is_none_or(|cell| !view.others.contains(&cell)) {
            return Some(Err("the mirror was removed".into()));
        }
        if own.stage == RoleStage::Flushing {
            return match self.unflushed(view.sessions, own.attempt) {
                (_, Some(failed)) => Some(Err(failed)),
                (None, None) => Some(Ok(RoleCommand::Freeze(own.attempt))),
                (Some(silent), None) => {
                    (waited >= FLUSH_TIMEOUT).then(|| Err(format!("{silent}; see `mooseng session list`")))
                }
            };
        }
        // Even a mirror that lacks nothing must have been heard since the primary became read-only, so its report must
        // be younger than this stage.
        let is_ready = view
            .successor
            .is_some_and(|(report, age)| age < waited && report.role == own.role && report.is_complete);
        if is_ready && view.is_caught_up {
            return Some(Ok(RoleCommand::HandOver(own.attempt)));
        }
        let why = if is_ready {
            "the mirror did not complete the last round in time, or lacks data: see `mooseng mirror status`"
        } else {
            "the mirror does not answer"
        };
        (waited >= LAST_ROUND_TIMEOUT).then(|| Err(why.into()))
    }

    /// Describes the mounts that have not answered, and those whose flush has failed.
    fn unflushed(&self, sessions: &[SessionRow], attempt: u64) -> (Option<String>, Option<String>) {
        let answer = |session: &SessionRow| {
            if self.answers_to == attempt { self.answers.get(&session.session) } else { None }
        };
        let silent =
            sessions.iter().filter(|session| answer(session).is_none()).map(|session| session.name.clone());
        let failed = sessions.iter().filter_map(|session| {
            answer(session)
                .filter(|error| !error.is_empty())
                .map(|error| format!("{} ({error})", session.name))
        });
        (listed("mounts that did not answer", silent), listed("mounts that could not flush", failed))
    }
}

fn listed(what: &str, mut names: impl Iterator<Item = String>) -> Option<String> {
    let first: Vec<_> = names.by_ref().take(NAMED_MAX).collect();
    let more = match names.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    (!first.is_empty()).then(|| format!("{what}: {}{more}", first.join(", ")))
}
