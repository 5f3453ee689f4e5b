//! Failure domains: regions contain racks, racks contain hosts, and hosts contain servers. Each domain that two copies
//! share has a cost, so that placement avoids shared regions first, then racks, then hosts.

use std::collections::BTreeMap;
use std::fmt;

use super::Candidate;

/// A level of the topology.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// Geographically distant sites.
    Region,
    /// Servers behind one switch or power line.
    Rack,
    /// Servers on one machine, identified by its address.
    Host,
}

impl Level {
    /// All levels, from the top down.
    pub const ALL: [Self; 3] = [Self::Region, Self::Rack, Self::Host];

    /// Returns the name of the level.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Region => "region",
            Self::Rack => "rack",
            Self::Host => "host",
        }
    }

    /// Returns the cost of a pair of copies that shares a domain of this level. It exceeds that of all pairs at lower
    /// levels, because there are fewer than a thousand pairs.
    pub(super) const fn price(self) -> i64 {
        match self {
            Self::Region => 1_000_000,
            Self::Rack => 1_000,
            Self::Host => 1,
        }
    }

    /// Returns the name of the candidate's domain at this level; empty if unnamed.
    #[must_use]
    pub const fn of<'a>(self, candidate: &Candidate<'a>) -> &'a str {
        match self {
            Self::Region => candidate.region,
            Self::Rack => candidate.rack,
            Self::Host => candidate.host,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The ids of a server's domains, from the top down. Rack names are scoped to their region, and host names to their
/// rack.
pub(super) type DomainIds = [usize; 3];

/// The domains of servers, numbered.
pub(super) struct Topology {
    /// The domain ids of each server.
    pub(super) ids: Vec<DomainIds>,
    /// The number of domains at each level.
    pub(super) counts: [usize; 3],
}

impl Topology {
    pub(super) fn of<'a>(servers: impl Iterator<Item = &'a Candidate<'a>>) -> Self {
        let mut known: [BTreeMap<[&str; 3], usize>; 3] = Default::default();
        let ids = servers.map(|server| {
            let full = [server.region, server.rack, server.host];
            std::array::from_fn(|level| {
                // A domain is identified by its own name and those above it, so blank the names below it.
                let mut path = full;
                path[level + 1..].fill("");
                let next = known[level].len();
                *known[level].entry(path).or_insert(next)
            })
        });
        let ids = ids.collect();
        Self { ids, counts: std::array::from_fn(|level| known[level].len()) }
    }
}

/// A domain with more copies than necessary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Crowded {
    /// The level of the domain.
    pub level: Level,
    /// The name of the domain.
    pub domain: String,
    /// The number of copies in the domain.
    pub copies: usize,
    /// The total number of copies.
    pub of: usize,
    /// The number of domains at this level with a server that is up.
    pub known: usize,
    /// How many of those have a matching server with space, or already hold a copy.
    pub usable: usize,
}

impl fmt::Display for Crowded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { level, domain, copies, of, known, usable } = self;
        let all = if copies == of { "all " } else { "" };
        write!(f, "{level} {domain} has {all}{copies} of {of} copies: ")?;
        match (*known, *usable) {
            (1, _) => write!(f, "it is the only {level}"),
            (known, usable) if usable < known => {
                write!(f, "of {known} {level}s only {usable} have a matching server with free space")
            }
            (known, _) => {
                write!(f, "the goal leaves no better choice among {known} {level}s")
            }
        }
    }
}

/// Returns the domains with more copies than an even spread over their level would give, and any that holds all of
/// several copies. Unnamed domains are ignored.
pub(super) fn crowded(
    servers: &[Candidate<'_>],
    topology: &Topology,
    chosen: &[usize],
    is_usable: impl Fn(usize) -> bool,
) -> Vec<Crowded> {
    let mut found = Vec::new();
    for (depth, level) in Level::ALL.into_iter().enumerate() {
        let mut by_domain: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for server in chosen {
            by_domain.entry(topology.ids[*server][depth]).or_default().push(*server);
        }
        let known = topology.counts[depth];
        let mut usable: Vec<usize> =
            (0..servers.len()).filter(|s| is_usable(*s)).map(|s| topology.ids[s][depth]).collect();
        usable.sort_unstable();
        usable.dedup();
        // An even spread puts at most this many copies into one domain.
        let enough = chosen.len().div_ceil(known.max(1));
        for holders in by_domain.values() {
            let domain = holders.first().map_or("", |server| level.of(&servers[*server]));
            let copies = holders.len();
            let of = chosen.len();
            if copies > 1 && (copies > enough || copies == of) && !domain.is_empty() {
                let domain = domain.to_owned();
                let usable = usable.len();
                found.push(Crowded { level, domain, copies, of, known, usable });
            }
        }
    }
    found
}
