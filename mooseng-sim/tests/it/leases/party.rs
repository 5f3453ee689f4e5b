//! Deterministic parties with memoized histories. Each history runs once, however many schedules share it.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::rc::Rc;

/// A deterministic state machine: equal event sequences produce equal output.
pub(super) trait Party {
    type Event: Clone + Eq + Hash + Debug;
    type Seen: PartialEq + Debug;

    fn hear(&mut self, event: &Self::Event) -> Self::Seen;
}

/// The events that a party has received; equal histories are the same state.
pub(super) type History = usize;

struct Node<P: Party> {
    before: Option<(History, P::Event)>,
    seen: Option<Rc<P::Seen>>,
    next: HashMap<P::Event, History>,
}

/// All explored histories of a party.
pub(super) struct Histories<P: Party> {
    begin: Box<dyn Fn() -> P>,
    nodes: Vec<Node<P>>,
    /// The party as it is after the history that was run last.
    live: (History, P),
}

impl<P: Party> Histories<P> {
    pub(super) const BEGIN: History = 0;

    pub(super) fn new(begin: impl Fn() -> P + 'static) -> Self {
        let live = (Self::BEGIN, begin());
        let first = Node { before: None, seen: None, next: HashMap::new() };
        Self { begin: Box::new(begin), nodes: vec![first], live }
    }

    /// Returns the history extended by this event.
    pub(super) fn hear(&mut self, at: History, event: P::Event) -> History {
        if let Some(next) = self.nodes[at].next.get(&event) {
            return *next;
        }
        self.go_to(at);
        let seen = Some(Rc::new(self.live.1.hear(&event)));
        let next = self.nodes.len();
        self.nodes[at].next.insert(event.clone(), next);
        self.nodes.push(Node { before: Some((at, event)), seen, next: HashMap::new() });
        self.live.0 = next;
        next
    }

    /// Returns the party's output after the last event of a non-empty history.
    pub(super) fn seen(&self, at: History) -> Rc<P::Seen> {
        Rc::clone(self.nodes[at].seen.as_ref().unwrap())
    }

    pub(super) fn count(&self) -> usize {
        self.nodes.len()
    }

    fn go_to(&mut self, at: History) {
        if self.live.0 == at {
            return;
        }
        let mut nodes = Vec::new();
        let mut node = &self.nodes[at];
        while let Some((before, event)) = &node.before {
            nodes.push((event, &node.seen));
            node = &self.nodes[*before];
        }
        let mut party = (self.begin)();
        for (event, seen) in nodes.into_iter().rev() {
            assert_eq!(
                Some(&party.hear(event)),
                seen.as_deref(),
                "the same history has led to something else"
            );
        }
        self.live = (at, party);
    }
}
