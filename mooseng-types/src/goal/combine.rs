//! Combines the goals of all files and snapshots that share a chunk (docs/design/repair.md).

use std::cmp::Reverse;

use super::{Goal, LabelExpression, Strictness};

#[doc(hidden)]
impl Goal {
    /// Returns the goals that a chunk must meet for all of these, the most redundant first, and the least strictness.
    ///
    /// If one of the goals meets all others, it is the only result. Otherwise all are returned, each as full copies and
    /// with its own strictness. An empty list gives `None`.
    #[must_use]
    pub fn combined(mut goals: Vec<(Self, Strictness)>) -> Option<(Vec<Self>, Strictness)> {
        if goals.len() < 2 {
            return goals.pop().map(|(goal, strictness)| (vec![goal], strictness));
        }
        // A strictness in the goal overrides the one beside it. It is moved out, so that the comparisons below ignore
        // it.
        for (goal, own) in &mut goals {
            *own = goal.strictness.take().unwrap_or(*own);
        }
        // Among goals that survive as many losses, full copies precede an erasure code.
        goals.sort_by_key(|(goal, _)| (Reverse(goal.losses_survived()), goal.code.is_some()));
        let least = goals.iter().map(|(_, strictness)| *strictness).min()?;
        let in_copies =
            |(goal, own): &(Self, Strictness)| Self { strictness: Some(*own), ..goal.while_written() };
        Some(match goals.iter().find(|(goal, _)| goals.iter().all(|(other, _)| goal.meets(other))) {
            Some((goal, _)) => (vec![goal.clone()], least),
            None => (goals.iter().map(in_copies).collect(), least),
        })
    }

    /// Returns the number of servers that a chunk can lose at once.
    #[must_use]
    pub fn losses_survived(&self) -> usize {
        self.code.map_or(self.copies.len() - 1, |code| code.parity().into())
    }

    /// Whether a chunk that meets this goal also meets `other`. A goal without labels is met by any layout that is
    /// spread as it requires and survives as many losses.
    fn meets(&self, other: &Self) -> bool {
        let is_as_spread = other.distinguish.is_none() || other.distinguish == self.distinguish;
        let is_anywhere = other.copies.iter().all(LabelExpression::is_any);
        self == other || (is_as_spread && is_anywhere && self.losses_survived() >= other.losses_survived())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn combined(goals: &[&str]) -> String {
        let goals = goals.iter().map(|goal| (goal.parse().unwrap(), Strictness::Standard));
        let (goals, strictness) = Goal::combined(goals.collect()).unwrap();
        format!("{goals:?} {strictness}")
    }

    #[test]
    fn goals_stay_apart_unless_one_meets_all() {
        for ([one, other], expected) in [
            (["1", "3"], "[3] std"),
            (["2", "2ssd:strict"], "[2ssd] std"),
            (["2", "@4+2"], "[@4+2] std"),
            (["3", "@4+2"], "[3] std"),
            (["2/[RACK]", "3/[RACK]"], "[3/[RACK]] std"),
            (["2ssd:strict", "3hdd:strict"], "[3hdd:strict, 2ssd:strict] strict"),
            (["2ssd:strict", "@4+2,hdd"], "[3hdd:std, 2ssd:strict] std"),
            (["2/[RACK]", "3"], "[3:std, 2/[RACK]:std] std"),
        ] {
            assert_eq!([combined(&[one, other]), combined(&[other, one])], [expected; 2]);
        }
    }
}
