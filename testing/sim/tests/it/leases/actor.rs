//! Deterministic parties with memoized histories. Each history runs once, however many schedules share it.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::rc::Rc;

/// A deterministic state machine: equal event sequences produce equal output.
pub(super) trait Actor {
    type Event: Clone + Eq + Hash + Debug;
    type Output: PartialEq + Debug;

    fn handle(&mut self, event: &Self::Event) -> Self::Output;
}

/// The events that a party has received; equal histories are the same state.
pub(super) type History = usize;

struct Node<P: Actor> {
    before: Option<(History, P::Event)>,
    seen: Option<Rc<P::Output>>,
    next: HashMap<P::Event, History>,
}

/// All explored histories of a party.
pub(super) struct Histories<P: Actor> {
    begin: Box<dyn Fn() -> P>,
    nodes: Vec<Node<P>>,
    /// The party as it is after the history that was run last.
    live: (History, P),
}

impl<P: Actor> Histories<P> {
    pub(super) const BEGIN: History = 0;

    pub(super) fn new(begin: impl Fn() -> P + 'static) -> Self {
        let live = (Self::BEGIN, begin());
        let first = Node { before: None, seen: None, next: HashMap::new() };
        Self { begin: Box::new(begin), nodes: vec![first], live }
    }

    /// Returns the history extended by this event.
    pub(super) fn handle(&mut self, at: History, event: P::Event) -> History {
        if let Some(next) = self.nodes[at].next.get(&event) {
            return *next;
        }
        self.go_to(at);
        let seen = Some(Rc::new(self.live.1.handle(&event)));
        let next = self.nodes.len();
        self.nodes[at].next.insert(event.clone(), next);
        self.nodes.push(Node { before: Some((at, event)), seen, next: HashMap::new() });
        self.live.0 = next;
        next
    }

    /// Returns the party's output after the last event of a non-empty history.
    pub(super) fn seen(&self, at: History) -> Rc<P::Output> {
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
        let mut actor = (self.begin)();
        for (event, seen) in nodes.into_iter().rev() {
            assert_eq!(
                Some(&actor.handle(event)),
                seen.as_deref(),
                "replaying a history gave a different output"
            );
        }
        self.live = (at, actor);
    }
}
