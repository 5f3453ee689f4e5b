//! One global state: each party's history, the messages in flight, and the results returned to programs.

use std::collections::VecDeque;

use bytes::Bytes;
use mooseng_protocol::frame::{FLAG_PUSH, header_of};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::{self, Rpc as _};

use super::client::{self, Client};
use super::judge::{Change, Claim, Story, Truth};
use super::master::{self, Founded, Master};
use super::operation::{Answer, Op};
use super::party::{Histories, History};
use super::{FIRST_MODE, Plant};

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
    Tell(usize),
    /// The client renews its session.
    Renew(usize),
    /// The masters receive this client's next frame.
    Request(usize),
    /// The client receives its next reply.
    Answer(usize),
    /// The client receives its next invalidation.
    Forget(usize),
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
pub(super) struct Seat {
    pub(super) at: History,
    pub(super) is_gone: bool,
    /// The operation that its program waits for, and the number of each client's changes completed when it began.
    pub(super) busy: Option<(Op, [usize; 2])>,
    /// Frames in flight to and from the masters.
    pub(super) requests: VecDeque<Bytes>,
    pub(super) answers: VecDeque<Bytes>,
    pub(super) forgets: VecDeque<Bytes>,
    /// When the masters last received its renewal.
    heard: u32,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct World {
    /// Whether session renewals are answered in the same step instead of being queued.
    is_prompt: bool,
    time: u32,
    master: History,
    pub(super) seats: [Seat; 2],
    pub(super) story: Story,
    /// The result that the last step returned to a program.
    pub(super) told: Claim,
}

/// Whether a frame is about a session itself.
fn is_upkeep(frame: &[u8]) -> bool {
    let kind = header_of(frame).map(|header| header.kind);
    kind.is_some_and(|kind| [pb::ResumeSessionRequest::KIND, pb::OpenSessionRequest::KIND].contains(&kind))
}

/// All parties, with all their explored states.
pub(super) struct Parties {
    pub(super) master: Histories<Master>,
    pub(super) clients: [Histories<Client>; 2],
}

impl Parties {
    pub(super) fn new(plant: Option<Plant>) -> Self {
        let client = |number| Histories::new(move || Client::new(number, plant));
        let founded = Founded::new();
        Self { master: Histories::new(move || Master::new(&founded)), clients: [client(0), client(1)] }
    }
}

impl World {
    /// Returns the state before any message.
    pub(super) fn new(is_prompt: bool) -> Self {
        let begin = Truth { names: [None; 2], modes: [FIRST_MODE; 2] };
        let story = Story { begin, changes: Default::default(), lost_from: [None; 2] };
        Self {
            is_prompt,
            time: 0,
            master: Histories::<Master>::BEGIN,
            seats: Default::default(),
            story,
            told: Claim::Nothing,
        }
    }

    /// Discards the history so far and keeps only the resulting state.
    pub(super) fn begin_story(&mut self, parties: &Parties) {
        let begin = self.truth(parties);
        self.story = Story { begin, changes: Default::default(), lost_from: [None; 2] };
        self.told = Claim::Nothing;
    }

    pub(super) fn truth(&self, parties: &Parties) -> Truth {
        parties.master.seen(self.master).truth
    }

    /// Returns the steps possible without a new operation or a fault.
    pub(super) fn moves(&self, parties: &Parties) -> Vec<Choice> {
        let mut moves = Vec::new();
        for (client, seat) in self.seats.iter().enumerate().filter(|(_, seat)| !seat.is_gone) {
            let has = |queue: &VecDeque<Bytes>, choice| (!queue.is_empty()).then_some(choice);
            moves.extend(has(&seat.requests, Choice::Request(client)));
            moves.extend(has(&seat.answers, Choice::Answer(client)));
            moves.extend(has(&seat.forgets, Choice::Forget(client)));
            if seat.at != Histories::<Client>::BEGIN {
                let seen = parties.clients[client].seen(seat.at);
                moves.extend(seen.wants_to_tell.then_some(Choice::Tell(client)));
                moves.extend(seen.wants_renewal.then_some(Choice::Renew(client)));
            }
        }
        if moves.is_empty() && self.is_busy() {
            moves.push(Choice::Wait);
        }
        moves
    }

    pub(super) fn is_busy(&self) -> bool {
        self.seats.iter().any(|seat| seat.busy.is_some())
    }

    /// How many changes of each client have ended.
    pub(super) fn ended(&self) -> [usize; 2] {
        [0, 1].map(|client| {
            let is_changing = self.seats[client].busy.is_some_and(|(op, _)| op.is_change());
            self.story.changes[client].len() - usize::from(is_changing)
        })
    }

    pub(super) fn step(&mut self, parties: &mut Parties, choice: Choice) {
        self.told = Claim::Nothing;
        match choice {
            Choice::Begin(client, op) => {
                let after = self.ended();
                if op.is_change() {
                    let change = Change { op, answer: None, after, made: 0, is_loose: false };
                    self.story.changes[client].push(change);
                }
                self.seats[client].busy = Some((op, after));
                self.hear(parties, client, client::Event::Begin(op));
            }
            Choice::Tell(client) => self.hear(parties, client, client::Event::Tell),
            Choice::Renew(client) => self.hear(parties, client, client::Event::Renew),
            Choice::Answer(client) => {
                let Some(frame) = self.seats[client].answers.pop_front() else { return };
                self.hear(parties, client, client::Event::Frame(frame));
            }
            Choice::Forget(client) => {
                let Some(frame) = self.seats[client].forgets.pop_front() else { return };
                self.hear(parties, client, client::Event::Frame(frame));
            }
            Choice::Request(client) => {
                let Some(frame) = self.seats[client].requests.pop_front() else { return };
                self.request(parties, client, frame);
            }
            Choice::Wait => self.pass(parties, WAIT_MS),
            Choice::Pause(ms) => self.pass(parties, ms),
            Choice::Cut(client) => {
                self.seats[client].lose();
                self.tell_master(parties, master::Event::Closed(client));
                self.hear(parties, client, client::Event::Connected { is_other: false });
            }
            Choice::Crash(client) => {
                let told = parties.clients[client].seen(self.seats[client].at).told;
                let changes = &self.story.changes[client];
                let lost = changes.iter().position(|it| it.answer.is_some() && it.made > told);
                self.story.lost_from[client] = Some(lost.unwrap_or(changes.len()));
                self.seats[client].lose();
                (self.seats[client].is_gone, self.seats[client].busy) = (true, None);
                self.tell_master(parties, master::Event::Closed(client));
            }
            Choice::Elect => {
                self.seats.iter_mut().for_each(Seat::lose);
                self.tell_master(parties, master::Event::Elected);
                for client in 0..2 {
                    self.hear(parties, client, client::Event::Connected { is_other: true });
                }
            }
        }
    }

    /// Describes the messages that a step sent.
    pub(super) fn said_since(&self, before: &Self) -> String {
        let mut said = String::new();
        for (client, (seat, old)) in self.seats.iter().zip(&before.seats).enumerate() {
            let ways = [
                ("asks", &seat.requests, &old.requests),
                ("is to hear the answer to", &seat.answers, &old.answers),
                ("is told", &seat.forgets, &old.forgets),
            ];
            for (how, now, old) in ways {
                for frame in now.iter().filter(|frame| !old.contains(frame)) {
                    let kind = header_of(frame).map_or(0, |header| header.kind);
                    said += &format!("; client {client} {how} {}", rpc::name(kind));
                }
            }
        }
        if let Claim::Told(_, answer, _) = self.told {
            said += &format!("; answer: {answer:?}");
        }
        said
    }

    fn pass(&mut self, parties: &mut Parties, ms: u32) {
        self.time += ms;
        self.tell_master(parties, master::Event::Passed(ms));
        for client in 0..2 {
            self.hear(parties, client, client::Event::Passed(ms));
            let seat = &self.seats[client];
            if !seat.is_gone && self.time >= seat.heard + SILENT_MS {
                let told = parties.clients[client].seen(seat.at).told;
                let untold = self.story.changes[client].iter_mut().filter(|it| it.made > told);
                untold.for_each(|record| record.is_loose = true);
            }
        }
    }

    fn hear(&mut self, parties: &mut Parties, client: usize, event: client::Event) {
        if self.seats[client].is_gone {
            return;
        }
        let at = parties.clients[client].hear(self.seats[client].at, event);
        let seen = parties.clients[client].seen(at);
        self.seats[client].at = at;
        if let Some(answer) = seen.done {
            self.end(client, answer, seen.made);
        }
        for frame in seen.said.iter().cloned() {
            if self.is_prompt && is_upkeep(&frame) {
                self.request(parties, client, frame);
            } else {
                self.seats[client].requests.push_back(frame);
            }
        }
    }

    fn request(&mut self, parties: &mut Parties, client: usize, frame: Bytes) {
        if is_upkeep(&frame) {
            self.seats[client].heard = self.time;
        }
        self.tell_master(parties, master::Event::Request(client, frame));
    }

    fn end(&mut self, client: usize, answer: Option<Answer>, made: u64) {
        let Some((op, after)) = self.seats[client].busy.take() else { return };
        if !op.is_change() {
            self.told = answer.map_or(Claim::Nothing, |answer| Claim::Told(op, answer, after));
        } else if let Some(change) = self.story.changes[client].last_mut() {
            (change.answer, change.made) = (answer, made);
        }
    }

    fn tell_master(&mut self, parties: &mut Parties, event: master::Event) {
        self.master = parties.master.hear(self.master, event);
        let seen = parties.master.seen(self.master);
        for (client, frame) in &seen.said {
            if self.seats[*client].is_gone {
                continue;
            }
            if header_of(frame).is_some_and(|header| header.flags & FLAG_PUSH != 0) {
                self.seats[*client].forgets.push_back(frame.clone());
            } else if self.is_prompt && is_upkeep(frame) {
                self.hear(parties, *client, client::Event::Frame(frame.clone()));
            } else {
                self.seats[*client].answers.push_back(frame.clone());
            }
        }
    }
}

impl Seat {
    /// Drops the frames in flight.
    fn lose(&mut self) {
        self.requests.clear();
        self.answers.clear();
        self.forgets.clear();
    }
}
