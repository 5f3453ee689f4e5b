//! Places copies and shards so that a chunk survives the loss of any region. This outranks labels and strictness.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use mooseng_meta::{Protection, Regions};
use mooseng_types::{Code, Goal, LabelExpression, Strictness};

use super::{Candidate, Choice, Placed, PlacementRequest, choose};

/// Checks that chunks with this goal can survive the loss of any region.
///
/// # Errors
///
/// The reason, and what to change, if they cannot or if the goal names a region that holds no data.
pub fn check_goal(goal: &Goal, regions: &Regions) -> Result<(), String> {
    let layout = &regions.layout;
    if let Some(name) = goal.regions().into_iter().find(|name| !layout.holds_data(name)) {
        return Err(format!("{name} is not a region that holds data: see `mooseng region list`"));
    }
    if regions.protection().is_none() {
        return Ok(());
    }
    let open_to = |copies: &[LabelExpression]| {
        layout.data_regions().filter(|region| copies.iter().any(|copy| copy.may_match_in(region))).count()
    };
    let Some(code) = goal.code() else {
        return match open_to(goal.copies()) {
            0 | 1 => Err("all copies would be in one region: allow one of them in another".into()),
            _ => Ok(()),
        };
    };
    let (data, parity) = goal.copies().split_at(code.data().into());
    // No region may hold more shards than the code can lose. Data and parity shards may have different labels, so each
    // kind must also fit by itself.
    for shards in [goal.copies(), data, parity] {
        let open = open_to(shards);
        let most = usize::from(code.parity());
        if open * most < shards.len() {
            return Err(format!(
                "code {code} survives the loss of {most} shards, but {} shards over {open} regions put more into \
                 one: use more parity shards, more regions, or full copies",
                shards.len()
            ));
        }
    }
    Ok(())
}

/// Returns the number of distinct data regions among `regions`, counting only up to the two that full copies need.
pub fn span<'r>(rule: Protection<'_>, regions: impl IntoIterator<Item = &'r str>) -> usize {
    let mut counted = regions.into_iter().filter(|region| rule.layout.holds_data(region));
    let Some(first) = counted.next() else { return 0 };
    if counted.any(|region| region != first) { 2 } else { 1 }
}

/// Whether a server in this region may get new data. One without a known region may, but protects nothing.
#[must_use]
pub fn takes_data(rule: Protection<'_>, region: &str) -> bool {
    rule.state.degraded() != Some(region) && rule.layout.get(region).is_none_or(|known| known.holds_data)
}

/// Like [`choose`] for full copies, but in at least two regions if the candidates allow it. Regions that `is_avoided`
/// accepts, and servers without a region, are used only if the goal needs them.
#[must_use]
pub fn choose_across(
    request: &PlacementRequest<'_>,
    rule: Protection<'_>,
    is_avoided: &dyn Fn(&str) -> bool,
) -> Choice {
    let among = |is_allowed: &dyn Fn(&str) -> bool| -> Vec<Candidate<'_>> {
        let is_allowed =
            |candidate: &&Candidate<'_>| takes_data(rule, candidate.region) && is_allowed(candidate.region);
        request.candidates.iter().filter(is_allowed).copied().collect()
    };
    let all = among(&|_| true);
    let counted = among(&|region| rule.layout.holds_data(region));
    let near = among(&|region| rule.layout.holds_data(region) && !is_avoided(region));
    // The narrower sets of candidates are tried first, and one that equals the next is skipped. A choice is accepted if
    // it meets the goal fully and spans two regions.
    for (fewer, more) in [(&near, &counted), (&counted, &all)] {
        if fewer.len() < more.len() {
            let request = PlacementRequest { candidates: fewer, ..*request };
            let choice = choose(&request);
            let is_right = choice.missing.is_empty() && choice.placed.iter().all(|placed| placed.is_right);
            if is_right && span(rule, regions_of(&request, &choice.placed)) == 2 {
                return choice;
            }
        }
    }
    let request = PlacementRequest { candidates: &all, ..*request };
    let mut choice = choose(&request);
    while span(rule, regions_of(&request, &choice.placed)) < 2 {
        let has_widened = widen(&request, rule, &mut choice);
        if !has_widened {
            break;
        }
    }
    choice
}

/// Returns the regions of the existing copies and of these new ones.
fn regions_of<'a>(request: &PlacementRequest<'a>, placed: &[Placed]) -> Vec<&'a str> {
    let is_placed =
        |candidate: &&Candidate<'a>| placed.iter().any(|placed| placed.server == candidate.server);
    request
        .taken
        .iter()
        .chain(request.candidates.iter().filter(is_placed))
        .map(|candidate| candidate.region)
        .collect()
}

/// Puts a copy into a region that has none, in place of one that adds no region. Returns whether there is a server.
fn widen(request: &PlacementRequest<'_>, rule: Protection<'_>, choice: &mut Choice) -> bool {
    let covered = regions_of(request, &choice.placed);
    let is_new = |candidate: &&Candidate<'_>| {
        rule.layout.holds_data(candidate.region) && !covered.contains(&candidate.region)
    };
    let others: Vec<Candidate<'_>> = request.candidates.iter().filter(is_new).copied().collect();
    let first_for = |goal: &Goal| {
        let candidates = &others;
        let strictness = Strictness::Loose;
        let found = choose(&PlacementRequest { goal, strictness, candidates, taken: &[], ..*request });
        found.placed.into_iter().min_by_key(|placed| !placed.is_right)
    };
    let Some(found) = first_for(request.goal).or_else(|| first_for(&Goal::any(1))) else { return false };
    let adds_nothing = |at: &usize| {
        let mut rest = choice.placed.clone();
        rest.remove(*at);
        span(rule, regions_of(request, &rest)) == span(rule, covered.iter().copied())
    };
    let spare = (0..choice.placed.len()).rev().find(adds_nothing);
    // The new server takes a copy that has no server, or else replaces the spare one, or else is an extra copy.
    let (copy, asked) = if let Some(missing) = choice.missing.pop() {
        (missing.copy, missing.asked)
    } else if let Some(at) = spare {
        let replaced = choice.placed.remove(at);
        (replaced.copy, replaced.asked)
    } else {
        (found.copy, found.asked)
    };
    let is_right = others
        .iter()
        .any(|other| other.server == found.server && asked.matches_in(other.labels, other.region));
    choice.placed.push(Placed { server: found.server, copy, asked, is_right, distance: found.distance });
    choice.crowded.clear();
    true
}

/// Counts the shards of one chunk per region, so that none holds more than may be lost.
#[derive(Clone, Debug)]
pub struct ShardRoom<'a>(BTreeMap<&'a str, u8>);

impl<'a> ShardRoom<'a> {
    /// Starts with no shard in any region.
    #[must_use]
    pub fn new(rule: Protection<'a>, code: Code) -> Self {
        Self(rule.layout.data_regions().map(|region| (region, code.parity())).collect())
    }

    /// Whether a region may take another shard.
    #[must_use]
    pub fn has(&self, region: &str) -> bool {
        self.0.get(region).is_some_and(|left| *left > 0)
    }

    /// Counts a shard. Returns `false` if it is one too many for its region, or outside the data regions.
    pub fn take(&mut self, region: &str) -> bool {
        let Some(left) = self.0.get_mut(region).filter(|left| **left > 0) else { return false };
        *left -= 1;
        true
    }
}
