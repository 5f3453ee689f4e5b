//! Checks in advance whether the servers that are up can meet a goal.

use mooseng_types::{Goal, LabelExpression, Strictness};

use super::{Candidate, PlacementRequest, choose};

/// How well the servers meet a goal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fit {
    /// The number of copies that the goal requires.
    pub copies: usize,
    /// The number of copies with a matching server.
    pub placed: usize,
    /// The number of further copies on substitute servers, as the strictness allows.
    pub substituted: usize,
    /// The number of servers that match some copy.
    pub matching: usize,
    /// Human-readable warnings about copies without a matching server, and about crowded domains.
    pub warnings: Vec<String>,
    /// The number of copies or shards needed to read a chunk.
    needed: usize,
    is_loose: bool,
}

impl Fit {
    /// Evaluates the goal on these servers, ignoring their load.
    #[must_use]
    pub fn of(goal: &Goal, strictness: Strictness, candidates: &[Candidate<'_>]) -> Self {
        let strictness = goal.strictness().unwrap_or(strictness);
        let mut candidates = candidates.to_vec();
        for candidate in &mut candidates {
            candidate.is_overloaded = false;
        }
        let request =
            PlacementRequest { goal, strictness, candidates: &candidates, taken: &[], writer: None, seed: 0 };
        let choice = choose(&request);
        let placed = choice.placed.iter().filter(|placed| placed.is_right).count();
        let another = |copy: usize, asked: &LabelExpression| {
            format!("copy {} ({asked}): no matching server is available, so another server is used", copy + 1)
        };
        let substitutes = choice.placed.iter().filter(|placed| !placed.is_right);
        let warnings = choice
            .missing
            .iter()
            .map(ToString::to_string)
            .chain(substitutes.map(|placed| another(placed.copy, &placed.asked)))
            .chain(choice.crowded.iter().map(ToString::to_string));
        Self {
            needed: goal.code().map_or(1, |code| code.data().into()),
            copies: goal.copies().len(),
            placed,
            substituted: choice.placed.len() - placed,
            matching: candidates
                .iter()
                .filter(|candidate| goal.wants_in(candidate.labels, candidate.region))
                .count(),
            warnings: warnings.collect(),
            is_loose: strictness == Strictness::Loose,
        }
    }

    /// Whether the goal can be met. With loose strictness, any servers count.
    #[must_use]
    pub fn is_met(&self) -> bool {
        let counting = if self.is_loose { self.placed + self.substituted } else { self.placed };
        counting == self.copies
    }

    /// Returns how many servers can be lost at once without losing a chunk.
    #[must_use]
    pub fn losses_survived(&self) -> usize {
        (self.placed + self.substituted).saturating_sub(self.needed)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{Labels, ServerId};

    use super::*;

    #[test]
    fn loose_goal_accepts_any_server() {
        let labels = [&["A"][..], &["A"], &["B"]].map(|labels| Labels::parse(labels).unwrap());
        let candidate = |(at, labels)| Candidate {
            server: ServerId::from_raw(at),
            labels,
            region: "",
            rack: "",
            host: "",
            free_bytes: 1 << 30,
            total_bytes: 1 << 30,
            recently_given: 0,
            latency: None,
            is_overloaded: true,
        };
        let servers: Vec<Candidate<'_>> = (0..).zip(&labels).map(candidate).collect();
        for (goal, [copies, placed, substituted, matching, losses], is_met) in [
            ("2A", [2, 2, 0, 2, 1], true),
            ("3A", [3, 2, 1, 2, 2], false),
            ("3A:loose", [3, 2, 1, 2, 2], true),
            ("3A:strict", [3, 2, 0, 2, 1], false),
            ("C", [1, 0, 1, 0, 0], false),
            ("4", [4, 3, 0, 3, 2], false),
            ("@2+1", [3, 3, 0, 3, 1], true),
        ] {
            let fit = Fit::of(&goal.parse().unwrap(), Strictness::Standard, &servers);
            let found = [fit.copies, fit.placed, fit.substituted, fit.matching, fit.losses_survived()];
            assert_eq!(
                (found, fit.is_met()),
                ([copies, placed, substituted, matching, losses], is_met),
                "{goal}"
            );
            assert_eq!(fit.warnings.is_empty(), placed == copies, "{goal}: {:?}", fit.warnings);
        }
    }
}
