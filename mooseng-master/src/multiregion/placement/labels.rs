//! Assigns copies to servers, satisfying as many label expressions as possible and then separating failure domains as
//! far as possible. One flow solves both: a copy flows to a matching server, then through its host, rack and region,
//! and pays for each domain that another copy has already used.
//!
//! A goal may *distinguish* its copies by a level of domains or by a list of labels: no two copies may then share such
//! a domain or label. If copies are distinguished by labels, the labels replace the topology.

use std::collections::BTreeSet;

use mooseng_types::{Distinguish, Label, LabelExpression};

use super::Candidate;
use super::domains::{Level, Topology};
use super::flow::Flow;

/// The cost of a server that is overloaded or may lack space for a growing chunk. It exceeds the cost of any shared
/// domain.
const RELUCTANT: i64 = 1_000_000_000;
/// The saving for using an existing copy.
const TAKEN: i64 = 1_000_000_000_000;

/// How a server can be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Use {
    /// The server already has a copy, which counts if the server matches.
    Taken,
    /// The server has a copy that is already counted.
    Counted,
    /// The server can take a copy.
    Ready,
    /// The server can take a copy if no other can.
    Reluctant,
    /// The server cannot be used.
    Not,
}

/// Copies to be matched with servers.
pub(super) struct Problem<'a> {
    pub(super) servers: &'a [Candidate<'a>],
    pub(super) topology: &'a Topology,
    /// The usability of each server.
    pub(super) uses: Vec<Use>,
    /// The label expression of each copy.
    pub(super) copies: Vec<&'a LabelExpression>,
    pub(super) distinguish: Option<&'a Distinguish>,
}

/// The node numbering of the flow: the copies, the source, the servers, the domains or labels, the sink, and then the
/// gates. A *gate* stands for a distinguishing domain or label of existing copies, and lets at most one of them reach
/// the sink.
#[derive(Clone, Copy)]
struct Nodes {
    first_server: usize,
    domains: usize,
    sink: usize,
}

/// A domain or label that no two copies may share.
#[derive(PartialEq)]
enum Shared<'a> {
    Domain(usize),
    Label(&'a Label),
}

/// What a server must not share with the server of another copy.
enum Apart<'a> {
    /// The server may share anything.
    Any,
    /// The server has none of the labels that distinguish copies.
    Never,
    /// The server must not share this domain or label.
    By(Shared<'a>),
}

impl<'a> Apart<'a> {
    fn by(self) -> Option<Shared<'a>> {
        match self {
            Self::By(what) => Some(what),
            Self::Any | Self::Never => None,
        }
    }
}

/// Pairs of copy and server indexes.
pub(super) type Pairs = Vec<(usize, usize)>;

/// An optimal assignment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    pub(super) pairs: Pairs,
    cost: i64,
}

impl Plan {
    /// Whether this plan places as many copies at the same cost.
    pub(super) fn is_as_good_as(&self, other: &Self) -> bool {
        self.pairs.len() == other.pairs.len() && self.cost == other.cost
    }
}

impl Problem<'_> {
    /// Whether the server is usable, and matches the copy's label expression.
    pub(super) fn is_right(&self, copy: usize, server: usize) -> bool {
        !matches!(self.uses[server], Use::Not | Use::Counted)
            && self.copies[copy].matches_in(self.servers[server].labels, self.servers[server].region)
    }

    /// Returns the best plan that includes the `fixed` pairs, which must match. Ties go to the server that is earlier
    /// in `order`.
    pub(super) fn solve(&self, fixed: &[(usize, usize)], order: &[usize]) -> Plan {
        let copies = self.copies.len();
        let servers = self.servers.len();
        let source = copies;
        let first_server = copies + 1;
        let domains = first_server + servers;
        let sink = domains + servers.max(self.topology.counts.iter().sum::<usize>());
        let mut flow = Flow::new(sink + 1 + servers);
        for copy in 0..copies {
            flow.arc(source, copy, 0);
            match fixed.iter().find(|(fixed, _)| *fixed == copy) {
                Some((_, server)) => flow.arc(copy, first_server + server, 0),
                None => order
                    .iter()
                    .filter(|server| self.is_right(copy, **server))
                    .for_each(|server| flow.arc(copy, first_server + server, 0)),
            }
        }
        let nodes = Nodes { first_server, domains, sink };
        self.through_gates(&mut flow, nodes);
        match self.distinguish {
            Some(listed @ Distinguish::Labels(_)) => self.through_labels(&mut flow, listed, nodes),
            _ => self.through_domains(&mut flow, nodes),
        }
        let cost = flow.fill(source, sink);
        let goes = |copy: usize| flow.leads_to(copy).map(|node| (copy, node - first_server));
        Plan { pairs: (0..copies).filter_map(goes).collect(), cost }
    }

    /// Returns the cost of a new copy on the server; `None` if it cannot take one.
    fn price_of(&self, server: usize) -> Option<i64> {
        match self.uses[server] {
            Use::Ready => Some(0),
            Use::Reluctant => Some(RELUCTANT),
            Use::Taken | Use::Counted | Use::Not => None,
        }
    }

    fn has_copy(&self, server: usize) -> bool {
        matches!(self.uses[server], Use::Taken | Use::Counted)
    }

    /// Counts existing copies, but only one among those that share a distinguishing domain or label.
    fn through_gates(&self, flow: &mut Flow, Nodes { first_server, sink, .. }: Nodes) {
        // A counted copy has used up its domain or label, so its gate has no arc to the sink.
        let listed = (0..self.servers.len()).filter(|server| self.uses[*server] == Use::Counted);
        let mut apart: Vec<Shared<'_>> = listed.filter_map(|server| self.kept_apart(server).by()).collect();
        for server in (0..self.servers.len()).filter(|server| self.uses[*server] == Use::Taken) {
            match self.kept_apart(server) {
                Apart::Any => flow.arc(first_server + server, sink, -TAKEN),
                Apart::Never => {}
                Apart::By(what) => {
                    let gate = apart.iter().position(|known| *known == what).unwrap_or(apart.len());
                    if gate == apart.len() {
                        apart.push(what);
                        flow.arc(sink + 1 + gate, sink, 0);
                    }
                    flow.arc(first_server + server, sink + 1 + gate, -TAKEN);
                }
            }
        }
    }

    /// Returns the server's distinguishing domain or label.
    fn kept_apart(&self, server: usize) -> Apart<'_> {
        let domain = |level: usize| Apart::By(Shared::Domain(self.topology.ids[server][level]));
        match self.distinguish {
            None => Apart::Any,
            Some(Distinguish::Region) => domain(0),
            Some(Distinguish::Rack) => domain(1),
            Some(Distinguish::Host) => domain(2),
            Some(listed @ Distinguish::Labels(_)) => match listed.label_of(self.servers[server].labels) {
                Some(label) => Apart::By(Shared::Label(label)),
                None => Apart::Never,
            },
        }
    }

    /// Allows one copy for each listed label. A server with none of them takes no copy.
    fn through_labels(&self, flow: &mut Flow, listed: &Distinguish, nodes: Nodes) {
        let Nodes { first_server, domains: groups, sink } = nodes;
        let mut labels = Vec::new();
        let mut used_labels = BTreeSet::new();
        for (server, candidate) in self.servers.iter().enumerate() {
            let Some(label) = listed.label_of(candidate.labels) else { continue };
            if self.has_copy(server) {
                used_labels.insert(label);
            }
            if let Some(price) = self.price_of(server) {
                let group = labels.iter().position(|known| *known == label).unwrap_or(labels.len());
                if group == labels.len() {
                    labels.push(label);
                }
                flow.arc(first_server + server, groups + group, price);
            }
        }
        for (group, _) in labels.iter().enumerate().filter(|(_, label)| !used_labels.contains(*label)) {
            flow.arc(groups + group, sink, 0);
        }
    }

    /// Connects each server that can take a copy to the sink, through its host, rack and region.
    fn through_domains(&self, flow: &mut Flow, Nodes { first_server, domains, sink }: Nodes) {
        let [regions, racks, hosts] = self.topology.counts;
        let node = |level: Level, id: usize| match level {
            Level::Region => domains + id,
            Level::Rack => domains + regions + id,
            Level::Host => domains + regions + racks + id,
        };
        // By level and domain id: the number of existing copies, and the id of the enclosing domain.
        let mut taken = [vec![0; regions], vec![0; racks], vec![0; hosts]];
        let mut above = [vec![0; regions], vec![0; racks], vec![0; hosts]];
        for (server, ids) in self.topology.ids.iter().enumerate() {
            for level in 0..3 {
                taken[level][ids[level]] += usize::from(self.has_copy(server));
                above[level][ids[level]] = if level == 0 { 0 } else { ids[level - 1] };
            }
            if let Some(price) = self.price_of(server) {
                flow.arc(first_server + server, node(Level::Host, ids[2]), price);
            }
        }
        for (at, level) in Level::ALL.into_iter().enumerate() {
            for id in 0..self.topology.counts[at] {
                let to = if at == 0 { sink } else { node(Level::ALL[at - 1], above[at][id]) };
                // Each arc carries one further copy, which pays for the copies that are in the domain before it.
                let existing = taken[at][id];
                let most = if self.keeps_apart(level) { 1 } else { existing + self.copies.len() };
                for others in existing..most {
                    flow.arc(node(level, id), to, level.price() * others as i64);
                }
            }
        }
    }

    /// Whether no two copies may share a domain of this level.
    fn keeps_apart(&self, level: Level) -> bool {
        matches!(
            (self.distinguish, level),
            (Some(Distinguish::Host), Level::Host)
                | (Some(Distinguish::Rack), Level::Rack)
                | (Some(Distinguish::Region), Level::Region)
        )
    }
}
