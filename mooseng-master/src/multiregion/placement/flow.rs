//! Minimum-cost maximum flow, augmented one unit at a time along the cheapest residual path (Ford and Fulkerson 1962;
//! paths by Bellman–Ford, since costs may be negative).
//!
//! Every arc has capacity one. A larger capacity with increasing marginal cost is modeled as parallel arcs of rising
//! cost.

use std::collections::VecDeque;

struct Arc {
    to: usize,
    /// Whether a unit can flow along it. A reverse arc is free exactly while its forward arc is in use.
    is_free: bool,
    cost: i64,
}

/// A flow network. The caller numbers the nodes.
pub(super) struct Flow {
    /// The arcs, each paired with its reverse: 2n and 2n + 1.
    arcs: Vec<Arc>,
    /// For each node, the indexes of the arcs that start there.
    leaving: Vec<Vec<usize>>,
}

impl Flow {
    pub(super) fn new(nodes: usize) -> Self {
        Self { arcs: Vec::new(), leaving: vec![Vec::new(); nodes] }
    }

    /// Adds an arc. Among paths of equal cost, the one whose arcs were added first is taken.
    pub(super) fn arc(&mut self, from: usize, to: usize, cost: i64) {
        self.leaving[from].push(self.arcs.len());
        self.arcs.push(Arc { to, is_free: true, cost });
        self.leaving[to].push(self.arcs.len());
        self.arcs.push(Arc { to: from, is_free: false, cost: -cost });
    }

    /// Computes the maximum flow and returns its cost.
    pub(super) fn fill(&mut self, source: usize, sink: usize) -> i64 {
        let mut total = 0;
        while let Some((cost, reached_by)) = self.cheapest(source, sink) {
            // Walk the path backwards, and send one unit along each arc. `arc ^ 1` is the other arc of its pair.
            let mut at = sink;
            while at != source {
                let arc = reached_by[at];
                self.arcs[arc].is_free = false;
                self.arcs[arc ^ 1].is_free = true;
                at = self.arcs[arc ^ 1].to;
            }
            total += cost;
        }
        total
    }

    /// Returns the node to which a unit flows from this one, along a forward arc.
    pub(super) fn leads_to(&self, from: usize) -> Option<usize> {
        let used = |arc: &&usize| arc.is_multiple_of(2) && !self.arcs[**arc].is_free;
        self.leaving[from].iter().find(used).map(|arc| self.arcs[*arc].to)
    }

    /// Returns the cost of the cheapest path, and the arc by which each node is reached.
    fn cheapest(&self, source: usize, sink: usize) -> Option<(i64, Vec<usize>)> {
        let mut costs = vec![i64::MAX; self.leaving.len()];
        let mut reached_by = vec![usize::MAX; self.leaving.len()];
        let mut is_queued = vec![false; self.leaving.len()];
        let mut queue = VecDeque::from([source]);
        costs[source] = 0;
        while let Some(node) = queue.pop_front() {
            is_queued[node] = false;
            for &index in &self.leaving[node] {
                let arc = &self.arcs[index];
                let cost = costs[node] + arc.cost;
                if arc.is_free && cost < costs[arc.to] {
                    costs[arc.to] = cost;
                    reached_by[arc.to] = index;
                    if !is_queued[arc.to] {
                        is_queued[arc.to] = true;
                        queue.push_back(arc.to);
                    }
                }
            }
        }
        (costs[sink] < i64::MAX).then(|| (costs[sink], reached_by))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flow_is_maximal_then_cheapest() {
        // There are two paths from 0 to 5, and the cheapest single path blocks using both.
        let mut flow = Flow::new(6);
        for (from, to, cost) in [(0, 1, 0), (0, 2, 0), (1, 3, 1), (1, 4, 9), (2, 3, 2), (3, 5, 0), (4, 5, 0)]
        {
            flow.arc(from, to, cost);
        }
        assert_eq!(flow.fill(0, 5), 11);
        assert_eq!((flow.leads_to(1), flow.leads_to(2)), (Some(4), Some(3)));
    }

    #[test]
    fn parallel_arcs_model_rising_cost() {
        let mut flow = Flow::new(4);
        for (from, to, cost) in [(0, 1, 0), (0, 1, 0), (0, 1, 0), (1, 2, 0), (1, 2, 5), (1, 3, 3)] {
            flow.arc(from, to, cost);
        }
        for _ in 0..3 {
            flow.arc(2, 3, 0);
        }
        assert_eq!(flow.fill(0, 3), 8);
    }
}
