//! The result of placement, with its explanation.

use std::fmt;

use mooseng_types::{Distinguish, LabelExpression, ServerId};

use super::domains::{self, Crowded, Topology};
use super::labels::{Pairs, Problem, Use};
use super::network::Distance;
use super::rng::Rng;
use super::{Candidate, PlacementRequest};

/// The chosen servers, and the reasons for any shortfall.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Choice {
    /// The new copies in write order, nearest to the writer first.
    pub placed: Vec<Placed>,
    /// Existing copies that count toward the goal.
    pub kept: Vec<Placed>,
    /// Copies for which no server was found.
    pub missing: Vec<Missing>,
    /// Domains with more copies than necessary.
    pub crowded: Vec<Crowded>,
    /// Whether a copy must wait because its matching servers are overloaded.
    pub must_wait: bool,
}

/// A copy with an assigned server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placed {
    /// The chosen server.
    pub server: ServerId,
    /// The index of the copy in the goal.
    pub copy: usize,
    /// The label expression of the copy.
    pub asked: LabelExpression,
    /// Whether the server matches the expression. If not, no matching server was available.
    pub is_right: bool,
    /// The distance from the writer, if known.
    pub distance: Option<Distance>,
}

/// A copy that has no server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Missing {
    /// The index of the copy in the goal.
    pub copy: usize,
    /// The label expression of the copy.
    pub asked: LabelExpression,
    /// The number of servers with matching labels.
    pub matching: usize,
    /// The number of matching servers that are full.
    pub full: usize,
    /// The number of matching servers that have space but are overloaded.
    pub overloaded: usize,
    /// What no two copies may share.
    pub distinguish: Option<Distinguish>,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { asked, matching, full, overloaded, .. } = self;
        let number = self.copy + 1;
        let available = matching - full - overloaded;
        match (*matching, available) {
            (0, _) => write!(f, "copy {number} ({asked}): no running server has these labels"),
            (_, 0) => {
                write!(
                    f,
                    "copy {number} ({asked}): of {matching} matching servers {full} are full and {overloaded} are overloaded"
                )
            }
            _ => {
                write!(
                    f,
                    "copy {number} ({asked}): the {matching} matching servers are needed for other copies"
                )?;
                let Some(distinguish) = &self.distinguish else { return Ok(()) };
                write!(f, ", or would violate {distinguish}")
            }
        }
    }
}

impl Choice {
    /// Returns the servers of the new copies, in write order.
    #[must_use]
    pub fn servers(&self) -> Vec<ServerId> {
        self.placed.iter().map(|placed| placed.server).collect()
    }
}

/// The assignment of copies to servers.
pub(super) struct Outcome {
    /// The pairs with matching servers, followed by the substitutes.
    pub(super) pairs: Pairs,
    /// The number of pairs with matching servers.
    pub(super) matched: usize,
    pub(super) must_wait: bool,
}

pub(super) fn explain(
    request: &PlacementRequest<'_>,
    problem: &Problem<'_>,
    outcome: Outcome,
    rng: &mut Rng,
) -> Choice {
    let Outcome { pairs, matched, must_wait } = outcome;
    let placed = pairs.iter().enumerate().map(|(at, (copy, server))| {
        let server = &problem.servers[*server];
        Placed {
            server: server.server,
            copy: *copy,
            asked: problem.copies[*copy].clone(),
            is_right: at < matched,
            distance: request.writer.map(|writer| Distance::between(&writer, &server.place())),
        }
    });
    let is_taken = |placed: &Placed| request.taken.iter().any(|taken| taken.server == placed.server);
    let (mut kept, mut placed): (Vec<Placed>, Vec<Placed>) = placed.partition(is_taken);
    kept.sort_by_key(|kept| kept.copy);
    // The sort is stable, so the shuffle decides the order of equally distant servers.
    rng.shuffle(&mut placed);
    placed.sort_by_key(|placed| placed.distance);

    let chosen = pairs.iter().map(|(_, server)| *server).filter(|server| *server >= request.taken.len());
    let all: Vec<usize> = (0..request.taken.len()).chain(chosen).collect();
    // Whether a domain is crowded is judged against the servers that have a copy, and those that could take one and
    // that the goal accepts.
    let is_usable = |server: usize| {
        all.contains(&server)
            || matches!(problem.uses[server], Use::Ready | Use::Reluctant)
                && request.goal.wants_in(problem.servers[server].labels, problem.servers[server].region)
    };
    let topology: &Topology = problem.topology;
    Choice {
        crowded: domains::crowded(problem.servers, topology, &all, is_usable),
        missing: super::without(problem.copies.len(), &pairs)
            .into_iter()
            .map(|copy| missing(problem, copy))
            .collect(),
        placed,
        kept,
        must_wait,
    }
}

fn missing(problem: &Problem<'_>, copy: usize) -> Missing {
    let matching: Vec<&Candidate<'_>> = problem
        .servers
        .iter()
        .filter(|server| problem.copies[copy].matches_in(server.labels, server.region))
        .collect();
    let full = |server: &&&Candidate<'_>| server.free_bytes == 0;
    Missing {
        copy,
        asked: problem.copies[copy].clone(),
        matching: matching.len(),
        full: matching.iter().filter(full).count(),
        overloaded: matching.iter().filter(|server| server.free_bytes > 0 && server.is_overloaded).count(),
        distinguish: problem.distinguish.cloned(),
    }
}
