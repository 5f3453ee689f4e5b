//! One global state: each party's history, the messages in flight, and the results returned to programs.

use std::collections::VecDeque;

use bytes::Bytes;
use mooseng_protocol::frame::{FLAG_PUSH, header_of};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::{self, Rpc as _};

use super::actor::{Histories, History};
use super::checker::{Change, ChangeLog, Claim, Namespace};
use super::client::{self, Client};
use super::master::{self, Bootstrap, Master};
use super::operation::{Answer, Op};
use super::{Bug, FIRST_MODE};

/// After this much silence a client's read leases expire, and others may overwrite its delegated changes.
const SILENT_MS: u32 = 2500;

/// The time step when nothing else can happen. Clients renew their read leases between steps.
const WAIT_MS: u32 = 700;

/// A possible next step.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Choice {
    /// A program of this client starts an operation.
    Begin(usize, Op),
    /// The client sends its delegated operations.
    Flush(usize),
    /// The client renews its session.
    Renew(usize),
    /// The masters receive this client's next frame.
    Request(usize),
    /// The client receives its next reply.
    Answer(usize),
    /// The client receives its next invalidation.
    Invalidate(usize),
    /// Nothing else happens for a while.
    Wait,
    /// All messages in flight are delayed by this many milliseconds.
    Pause(u32),
    /// The client's connection breaks, losing all messages in flight, and is reopened immediately.
    Cut(usize),
    /// The client dies.
    Crash(usize),
    /// Another master leads.
    Elect,
}

/// A client's slot in the global state.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ClientSlot {
    pub(super) at: History,
    pub(super) is_dead: bool,
    /// The operation that its program waits for, and the number of each client's changes completed when it began.
    pub(super) busy: Option<(Op, [usize; 2])>,
    /// Frames in flight to and from the masters.
    pub(super) requests: VecDeque<Bytes>,
    pub(super) answers: VecDeque<Bytes>,
    pub(super) invalidations: VecDeque<Bytes>,
    /// When the masters last received its renewal.
    renewed_at: u32,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct World {
    /// Whether session renewals are answered in the same step instead of being queued.
    is_prompt: bool,
    time: u32,
    master: History,
    pub(super) slots: [ClientSlot; 2],
    pub(super) change_log: ChangeLog,
    /// The result that the last step returned to a program.
    pub(super) result: Claim,
}

/// Whether a frame is about a session itself.
fn is_session_frame(frame: &[u8]) -> bool {
    let kind = header_of(frame).map(|header| header.kind);
    kind.is_some_and(|kind| [pb::ResumeSessionRequest::KIND, pb::OpenSessionRequest::KIND].contains(&kind))
}

/// All parties, with all their explored states.
pub(super) struct Actors {
    pub(super) master: Histories<Master>,
    pub(super) clients: [Histories<Client>; 2],
}

impl Actors {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        let client = |number| Histories::new(move || Client::new(number, bug));
        let bootstrap = Bootstrap::new();
        Self { master: Histories::new(move || Master::new(&bootstrap)), clients: [client(0), client(1)] }
    }
}

impl World {
    /// Returns the state before any message.
    pub(super) fn new(is_prompt: bool) -> Self {
        let begin = Namespace { names: [None; 2], modes: [FIRST_MODE; 2] };
        let change_log = ChangeLog { begin, changes: Default::default(), lost_from: [None; 2] };
        Self {
            is_prompt,
            time: 0,
            master: Histories::<Master>::BEGIN,
            slots: Default::default(),
            change_log,
            result: Claim::Nothing,
        }
    }

    /// Discards the history so far and keeps only the resulting state.
    pub(super) fn reset_change_log(&mut self, actors: &Actors) {
        let begin = self.namespace(actors);
        self.change_log = ChangeLog { begin, changes: Default::default(), lost_from: [None; 2] };
        self.result = Claim::Nothing;
    }

    pub(super) fn namespace(&self, actors: &Actors) -> Namespace {
        actors.master.seen(self.master).namespace
    }

    /// Returns the steps possible without a new operation or a fault.
    pub(super) fn moves(&self, actors: &Actors) -> Vec<Choice> {
        let mut moves = Vec::new();
        for (client, slot) in self.slots.iter().enumerate().filter(|(_, slot)| !slot.is_dead) {
            let has = |queue: &VecDeque<Bytes>, choice| (!queue.is_empty()).then_some(choice);
            moves.extend(has(&slot.requests, Choice::Request(client)));
            moves.extend(has(&slot.answers, Choice::Answer(client)));
            moves.extend(has(&slot.invalidations, Choice::Invalidate(client)));
            if slot.at != Histories::<Client>::BEGIN {
                let seen = actors.clients[client].seen(slot.at);
                moves.extend(seen.wants_flush.then_some(Choice::Flush(client)));
                moves.extend(seen.wants_renewal.then_some(Choice::Renew(client)));
            }
        }
        if moves.is_empty() && self.is_busy() {
            moves.push(Choice::Wait);
        }
        moves
    }

    pub(super) fn is_busy(&self) -> bool {
        self.slots.iter().any(|slot| slot.busy.is_some())
    }

    /// How many changes of each client have ended.
    pub(super) fn ended(&self) -> [usize; 2] {
        [0, 1].map(|client| {
            let is_changing = self.slots[client].busy.is_some_and(|(op, _)| op.is_change());
            self.change_log.changes[client].len() - usize::from(is_changing)
        })
    }

    pub(super) fn step(&mut self, actors: &mut Actors, choice: Choice) {
        self.result = Claim::Nothing;
        match choice {
            Choice::Begin(client, op) => {
                let after = self.ended();
                if op.is_change() {
                    let change = Change { op, answer: None, after, made: 0, is_unordered: false };
                    self.change_log.changes[client].push(change);
                }
                self.slots[client].busy = Some((op, after));
                self.handle(actors, client, client::Event::Begin(op));
            }
            Choice::Flush(client) => self.handle(actors, client, client::Event::Flush),
            Choice::Renew(client) => self.handle(actors, client, client::Event::Renew),
            Choice::Answer(client) => {
                let Some(frame) = self.slots[client].answers.pop_front() else { return };
                self.handle(actors, client, client::Event::Frame(frame));
            }
            Choice::Invalidate(client) => {
                let Some(frame) = self.slots[client].invalidations.pop_front() else { return };
                self.handle(actors, client, client::Event::Frame(frame));
            }
            Choice::Request(client) => {
                let Some(frame) = self.slots[client].requests.pop_front() else { return };
                self.request(actors, client, frame);
            }
            Choice::Wait => self.pass(actors, WAIT_MS),
            Choice::Pause(ms) => self.pass(actors, ms),
            Choice::Cut(client) => {
                self.slots[client].lose();
                self.send_to_master(actors, master::Event::Closed(client));
                self.handle(actors, client, client::Event::Connected { is_other: false });
            }
            Choice::Crash(client) => {
                let flushed = actors.clients[client].seen(self.slots[client].at).flushed;
                let changes = &self.change_log.changes[client];
                let lost = changes.iter().position(|it| it.answer.is_some() && it.made > flushed);
                self.change_log.lost_from[client] = Some(lost.unwrap_or(changes.len()));
                self.slots[client].lose();
                (self.slots[client].is_dead, self.slots[client].busy) = (true, None);
                self.send_to_master(actors, master::Event::Closed(client));
            }
            Choice::Elect => {
                self.slots.iter_mut().for_each(ClientSlot::lose);
                self.send_to_master(actors, master::Event::Elected);
                for client in 0..2 {
                    self.handle(actors, client, client::Event::Connected { is_other: true });
                }
            }
        }
    }

    /// Describes the messages that a step sent.
    pub(super) fn sent_since(&self, before: &Self) -> String {
        let mut messages = String::new();
        for (client, (slot, old)) in self.slots.iter().zip(&before.slots).enumerate() {
            let ways = [
                ("requests", &slot.requests, &old.requests),
                ("awaits the reply to", &slot.answers, &old.answers),
                ("is sent", &slot.invalidations, &old.invalidations),
            ];
            for (how, now, old) in ways {
                for frame in now.iter().filter(|frame| !old.contains(frame)) {
                    let kind = header_of(frame).map_or(0, |header| header.kind);
                    messages += &format!("; client {client} {how} {}", rpc::name(kind));
                }
            }
        }
        if let Claim::Query(_, answer, _) = self.result {
            messages += &format!("; answer: {answer:?}");
        }
        messages
    }

    fn pass(&mut self, actors: &mut Actors, ms: u32) {
        self.time += ms;
        self.send_to_master(actors, master::Event::Passed(ms));
        for client in 0..2 {
            self.handle(actors, client, client::Event::Passed(ms));
            let slot = &self.slots[client];
            if !slot.is_dead && self.time >= slot.renewed_at + SILENT_MS {
                let flushed = actors.clients[client].seen(slot.at).flushed;
                let unflushed = self.change_log.changes[client].iter_mut().filter(|it| it.made > flushed);
                unflushed.for_each(|record| record.is_unordered = true);
            }
        }
    }

    fn handle(&mut self, actors: &mut Actors, client: usize, event: client::Event) {
        if self.slots[client].is_dead {
            return;
        }
        let at = actors.clients[client].handle(self.slots[client].at, event);
        let seen = actors.clients[client].seen(at);
        self.slots[client].at = at;
        if let Some(answer) = seen.done {
            self.end(client, answer, seen.made);
        }
        for frame in seen.messages.iter().cloned() {
            if self.is_prompt && is_session_frame(&frame) {
                self.request(actors, client, frame);
            } else {
                self.slots[client].requests.push_back(frame);
            }
        }
    }

    fn request(&mut self, actors: &mut Actors, client: usize, frame: Bytes) {
        if is_session_frame(&frame) {
            self.slots[client].renewed_at = self.time;
        }
        self.send_to_master(actors, master::Event::Request(client, frame));
    }

    fn end(&mut self, client: usize, answer: Option<Answer>, made: u64) {
        let Some((op, after)) = self.slots[client].busy.take() else { return };
        if !op.is_change() {
            self.result = answer.map_or(Claim::Nothing, |answer| Claim::Query(op, answer, after));
        } else if let Some(change) = self.change_log.changes[client].last_mut() {
            (change.answer, change.made) = (answer, made);
        }
    }

    fn send_to_master(&mut self, actors: &mut Actors, event: master::Event) {
        self.master = actors.master.handle(self.master, event);
        let seen = actors.master.seen(self.master);
        for (client, frame) in &seen.messages {
            if self.slots[*client].is_dead {
                continue;
            }
            if header_of(frame).is_some_and(|header| header.flags & FLAG_PUSH != 0) {
                self.slots[*client].invalidations.push_back(frame.clone());
            } else if self.is_prompt && is_session_frame(frame) {
                self.handle(actors, *client, client::Event::Frame(frame.clone()));
            } else {
                self.slots[*client].answers.push_back(frame.clone());
            }
        }
    }
}

impl ClientSlot {
    /// Drops the frames in flight.
    fn lose(&mut self) {
        self.requests.clear();
        self.answers.clear();
        self.invalidations.clear();
    }
}
