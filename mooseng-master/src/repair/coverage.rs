//! Determines which servers' copies serve a chunk's goals, and which servers could complete them. Only labels and
//! locations count, whatever the servers' state and space.

use std::collections::BTreeSet;

use mooseng_types::{Goal, ServerId, Strictness};

use crate::multiregion::placement::{Candidate, PlacementRequest, choose};
use crate::registry::Registry;

/// Returns the servers as placement candidates that are up, empty and idle.
pub(super) fn candidates<'a>(servers: &[ServerId], registry: &'a Registry) -> Vec<Candidate<'a>> {
    let candidate = |server: &ServerId| {
        let candidate = registry.get(*server)?.candidate(*server);
        // A tebibyte stands for ample space.
        Some(Candidate { free_bytes: 1 << 40, recently_given: 0, is_overloaded: false, ..candidate })
    };
    servers.iter().filter_map(candidate).collect()
}

/// Returns the servers that count toward the goal.
pub(super) fn kept(goal: &Goal, servers: &[ServerId], registry: &Registry) -> Vec<ServerId> {
    let taken = candidates(servers, registry);
    let ask = PlacementRequest {
        goal,
        strictness: Strictness::Strict,
        candidates: &[],
        taken: &taken,
        writer: None,
        seed: 0,
    };
    // A goal may have a strictness of its own, which admits servers that do not match. Those do not count here.
    choose(&ask).kept.iter().filter(|kept| kept.is_right).map(|kept| kept.server).collect()
}

/// Returns those of `servers` that count toward the goal once it is completed with `others`. Under a rule such as
/// `/[RACK]`, a copy that counts now may occupy the only domain of one that is lacking.
pub(crate) fn contributing(
    goal: &Goal,
    servers: &[ServerId],
    others: &[ServerId],
    registry: &Registry,
) -> Vec<ServerId> {
    let counted = kept(goal, servers, registry);
    if goal.distinguish().is_none() || counted.len() == goal.copies().len() {
        return counted;
    }
    // Placement takes a nearly full server only if it must, so presenting `others` as such prefers `servers`.
    let others =
        candidates(others, registry).into_iter().filter(|candidate| !servers.contains(&candidate.server));
    let mut all = candidates(servers, registry);
    all.extend(others.map(|other| Candidate { free_bytes: 1, ..other }));
    let ask = PlacementRequest {
        goal,
        strictness: Strictness::Strict,
        candidates: &all,
        taken: &[],
        writer: None,
        seed: 0,
    };
    let best = choose(&ask).placed;
    servers
        .iter()
        .copied()
        .filter(|server| best.iter().any(|placed| placed.is_right && placed.server == *server))
        .collect()
}

/// Returns servers that serve the goals as well as all of `servers` do, and of which none can be spared.
pub(super) fn needed(goals: &[Goal], servers: &[ServerId], registry: &Registry) -> Vec<ServerId> {
    if let [goal] = goals {
        return kept(goal, servers, registry);
    }
    let served =
        |servers: &[ServerId]| goals.iter().map(|goal| kept(goal, servers, registry).len()).sum::<usize>();
    let best = served(servers);
    let mut needed = servers.to_vec();
    // Starting with the last, each server is left out if the goals are served as well without it.
    for spare in servers.iter().rev() {
        let rest: Vec<ServerId> = needed.iter().copied().filter(|server| server != spare).collect();
        if served(&rest) == best {
            needed = rest;
        }
    }
    needed
}

/// Like [`needed`], for goals that are yet to be completed with `others`.
pub(super) fn useful_servers(
    goals: &[Goal],
    servers: &[ServerId],
    others: &[ServerId],
    registry: &Registry,
) -> Vec<ServerId> {
    if let [goal] = goals {
        return contributing(goal, servers, others, registry);
    }
    let mut useful = BTreeSet::from_iter(needed(goals, servers, registry));
    for goal in goals.iter().filter(|goal| lacking(goal, servers, registry) > 0) {
        useful.extend(contributing(goal, servers, others, registry));
    }
    useful.into_iter().collect()
}

/// Returns how many of the goal's copies have no matching server among `servers`.
pub(super) fn lacking(goal: &Goal, servers: &[ServerId], registry: &Registry) -> usize {
    goal.copies().len() - kept(goal, servers, registry).len()
}

/// Returns how many more copies find a matching server among `others`.
pub(super) fn placeable_count(
    goals: &[Goal],
    taken: &[ServerId],
    others: &[ServerId],
    registry: &Registry,
) -> usize {
    completed_servers(goals, taken, others, registry).len() - taken.len()
}

/// Returns `taken`, and matching servers among `others` for the copies that the goals lack.
pub(super) fn completed_servers(
    goals: &[Goal],
    taken: &[ServerId],
    others: &[ServerId],
    registry: &Registry,
) -> Vec<ServerId> {
    let mut servers = taken.to_vec();
    for goal in goals {
        let others: Vec<ServerId> = others.iter().copied().filter(|other| !servers.contains(other)).collect();
        let ask = PlacementRequest {
            goal,
            strictness: Strictness::Strict,
            candidates: &candidates(&others, registry),
            taken: &candidates(&contributing(goal, &servers, &others, registry), registry),
            writer: None,
            seed: 0,
        };
        servers
            .extend(choose(&ask).placed.iter().filter(|placed| placed.is_right).map(|placed| placed.server));
    }
    servers
}
