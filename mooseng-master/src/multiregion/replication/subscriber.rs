//! The subscriber's side of the rounds with one source. A new leader starts with a new [`Subscriber`] and continues from
//! the log.
//!
//! A *round* transfers the changes between two snapshots of the source: its `base`, which this cell has installed, and
//! its `open` one. An *ask* acknowledges the last round and may request the next. The snapshot number 0 stands for
//! none.

use std::time::Duration;

use super::message::{Answer, Ask, AskId, Held, Page, Position, Read};
use super::window::{WINDOW_MAX, Window};

/// The interval between asks while one is unanswered, and while data is fetched.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// The interval between asks while pages arrive. They measure the delay for the window.
const PROBE_EVERY: Duration = Duration::from_millis(200);
/// The source counts as unreachable after this time without an answer.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The pause after the log has refused a step.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// A snapshot of a source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cut {
    /// The source's epoch.
    pub epoch: u64,
    /// The snapshot's number.
    pub snapshot: u64,
    /// The time since the cut, or more.
    pub age: Duration,
}

/// The stage of the round in the subscriber's log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Stage {
    /// There is none.
    #[default]
    Idle,
    /// Records and data are staged.
    Receiving {
        /// The snapshot.
        cut: Cut,
        /// The snapshot that it is compared with; 0 in a full round.
        base: u64,
        /// The end of the staged records; `None` once all are staged.
        position: Option<Position>,
    },
    /// The round is published and partly installed.
    Installing,
    /// The round is given up and partly deleted.
    Discarding,
}

/// The inputs of a poll.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// The last published round, according to the log.
    pub published: Option<Cut>,
    /// The current round, according to the log.
    pub stage: Stage,
    /// The number of steps that are proposed and not yet applied or refused.
    pub pending: u64,
    /// Whether the log accepts bulk work now.
    pub may_log: bool,
    /// The number of pages that the bandwidth limit allows in flight.
    pub pages_allowed: u64,
    /// Whether all data of the staged records is present.
    pub is_fetched: bool,
    /// The time between the cuts of two rounds.
    pub interval: Duration,
}

/// A change of the subscriber's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Starts a round.
    Begin {
        /// The snapshot.
        cut: Cut,
        /// The snapshot that it is compared with; 0 in a full round.
        base: u64,
    },
    /// Stages a page, if the staged records end at this position.
    Stage(Position, Page),
    /// Declares the round complete, or continues to check that it is.
    Publish,
    /// Installs a part of the published round.
    Install,
    /// Gives up the round, or deletes a further part of it.
    Discard,
}

/// The results of a poll.
#[derive(Debug, Default)]
pub struct Outputs {
    /// An ask to send.
    pub ask: Option<Ask>,
    /// A request for pages to send.
    pub read: Option<Read>,
    /// Steps to propose, in order.
    pub steps: Vec<Step>,
}

/// A time at which the source had a known state: `before` earlier than `at` on the monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Point {
    /// The source's epoch, and the number of the snapshot with that state.
    source: (u64, u64),
    at: Duration,
    before: Duration,
}

/// Pulls rounds from one source.
#[derive(Debug, Default)]
pub struct Subscriber {
    term: u64,
    /// The highest epoch of the source that is known.
    epoch: u64,
    /// The latest answer, until a poll acts on it.
    answer: Option<Answer>,
    /// Answers to asks before this time describe a state that is already handled.
    floor: Duration,
    asked_at: Option<Duration>,
    /// The first ask since the last answer.
    unanswered_since: Option<Duration>,
    /// When the next round starts.
    due: Duration,
    /// A caller waits for a snapshot with at least this number.
    wanted: u64,
    /// A caller waits for the state of the source at this time.
    wanted_at: Option<Duration>,
    /// The base that the source is known to have recorded.
    acknowledged: u64,
    /// The snapshot whose round is given up, which the source is asked to abandon; 0 if there is none.
    unusable: u64,
    /// A base of the source that this cell does not equal, which the source is asked to drop; 0 if there is none.
    missing_base: u64,
    window: Option<Window>,
    /// The cut of the current round.
    incoming: Option<Point>,
    /// The latest time at which the source equalled the published round.
    confirmed: Option<Point>,
    paused_until: Duration,
    is_asking: bool,
    problem: String,
}

impl Subscriber {
    /// Creates the subscriber of the leader of `term`. It asks at once.
    #[must_use]
    pub fn new(term: u64, now: Duration) -> Self {
        Self { term, floor: now, due: now, ..Self::default() }
    }

    /// Notes the epoch in a message from the source. Returns false if forced recovery has replaced the sender.
    pub fn hears_epoch(&mut self, epoch: u64) -> bool {
        if epoch > self.epoch {
            self.epoch = epoch;
            self.answer = None;
            self.window = None;
            self.unusable = 0;
            self.missing_base = 0;
            self.wanted = 0;
            self.acknowledged = 0;
        }
        epoch == self.epoch
    }

    /// Accepts an answer.
    pub fn answered(&mut self, answer: Answer, now: Duration) {
        if answer.to.term != self.term || !(self.floor..=now).contains(&answer.to.sent) {
            return;
        }
        if let Some(window) = &mut self.window {
            window.sample(now.saturating_sub(answer.to.sent));
        }
        self.floor = answer.to.sent;
        self.unanswered_since = None;
        self.answer = Some(answer);
    }

    /// Accepts a page.
    pub fn receive(&mut self, page: Page) {
        if let Some(window) = &mut self.window {
            window.receive(page);
        }
    }

    /// Starts rounds without a pause until a snapshot with at least this number is installed, or the source is unchanged.
    pub fn prompt(&mut self, snapshot: u64) {
        self.wanted = self.wanted.max(snapshot);
    }

    /// Starts rounds without a pause until the source's state at `time` is installed.
    pub fn hurry(&mut self, time: Duration) {
        self.wanted_at = self.wanted_at.max(Some(time));
    }

    /// Reports that the current round cannot be completed. The source is asked to abandon it.
    pub fn give_up(&mut self, snapshot: u64, why: String) {
        self.unusable = snapshot;
        self.problem = why;
        self.asked_at = None;
    }

    /// Reports that this cell does not equal the source's snapshot `base` after all, so that it needs a full round.
    pub fn distrust(&mut self, base: u64) {
        self.missing_base = base;
    }

    /// Returns the highest epoch of the source that is known.
    #[must_use]
    pub fn source_epoch(&self) -> u64 {
        self.epoch
    }

    /// Reports that a step was not applied.
    pub fn refused(&mut self, why: String, now: Duration) {
        self.window = None;
        self.problem = why;
        self.paused_until = now + RETRY_AFTER;
    }

    /// Returns the age of the recovery point, given the last published round.
    #[must_use]
    pub fn age(&self, published: Option<Cut>, now: Duration) -> Option<Duration> {
        let cut = published?;
        Some(self.measured_age(cut, now).unwrap_or(cut.age))
    }

    /// Returns that age if this leader has measured it, so that it depends on no wall clock of this cell.
    #[must_use]
    pub fn measured_age(&self, cut: Cut, now: Duration) -> Option<Duration> {
        let points = [self.confirmed, self.incoming].into_iter().flatten();
        let of_cut = points.filter(|point| point.source == (cut.epoch, cut.snapshot));
        of_cut.map(|point| now.saturating_sub(point.at).saturating_add(point.before)).min()
    }

    /// Whether it waits for the source to start a round.
    #[must_use]
    pub fn is_asking(&self) -> bool {
        self.is_asking
    }

    /// Returns the last problem since a round succeeded; empty if there was none.
    #[must_use]
    pub fn problem(&self) -> &str {
        &self.problem
    }

    /// Advances the rounds. The caller must hold the leader's lease.
    pub fn poll(&mut self, inputs: &Inputs, now: Duration) -> Outputs {
        let mut out = Outputs::default();
        self.hears_epoch(inputs.published.map_or(0, |cut| cut.epoch));
        if self.unanswered_since.is_some_and(|since| now >= since + SILENCE_MAX) {
            self.problem = "the source does not answer".into();
        }
        let may_step = inputs.pending == 0 && inputs.may_log && now >= self.paused_until;
        self.is_asking = false;
        match &inputs.stage {
            Stage::Idle if inputs.pending > 0 || now < self.paused_until => {}
            Stage::Idle => self.poll_idle(inputs, now, &mut out),
            Stage::Receiving { cut, base, position } => {
                self.hears_epoch(cut.epoch);
                self.check_round(*cut, *base);
                if cut.epoch != self.epoch || cut.snapshot == self.unusable {
                    if may_step {
                        out.steps.push(Step::Discard);
                    }
                } else if position.is_none() && inputs.is_fetched {
                    if may_step {
                        out.steps.push(Step::Publish);
                    }
                } else {
                    if let Some(position) = position {
                        self.poll_pages(inputs, (*base, cut.snapshot), position, now, &mut out);
                    }
                    let every = if position.is_some() { PROBE_EVERY } else { ASK_EVERY };
                    out.ask = self.ask(inputs, false, every, now);
                }
            }
            Stage::Installing => {
                self.problem.clear();
                self.forget_asks(now);
                if may_step {
                    out.steps.push(Step::Install);
                }
            }
            Stage::Discarding => {
                self.window = None;
                self.forget_asks(now);
                if may_step {
                    out.steps.push(Step::Discard);
                }
            }
        }
        out
    }

    fn poll_idle(&mut self, inputs: &Inputs, now: Duration, out: &mut Outputs) {
        self.window = None;
        let installed = self.base(inputs);
        // If the last round has been installed, its cut is the latest time at which the source equalled this cell.
        if let Some(point) = self.incoming.take().filter(|point| point.source == (self.epoch, installed)) {
            self.confirmed = Some(point);
            self.problem.clear();
        }
        if let Some((sent, held)) = self.take_answer() {
            self.acknowledged = held.base;
            let epoch = self.epoch;
            let point = |snapshot, before| Point { source: (epoch, snapshot), at: sent, before };
            if held.open != self.unusable {
                self.unusable = 0;
            }
            if held.base != 0 && held.base != installed {
                // The source compares with a snapshot that this cell does not have, so a full round is needed.
                if self.missing_base != held.base {
                    self.forget_asks(now);
                }
                self.missing_base = held.base;
                self.due = now;
            } else if held.open != 0 && held.open != self.unusable && held.open != installed {
                // The source has a new snapshot, with which a round begins.
                self.incoming = Some(point(held.open, held.open_age));
                self.due = (sent + inputs.interval).saturating_sub(held.open_age);
                let age = now.saturating_sub(sent).saturating_add(held.open_age);
                let cut = Cut { epoch: self.epoch, snapshot: held.open, age };
                self.forget_asks(now);
                return out.steps.push(Step::Begin { cut, base: held.base });
            } else if held.is_unchanged && held.open == 0 && installed != 0 {
                // The source still equalled the published round when it was asked.
                self.confirmed = Some(point(installed, Duration::ZERO));
                self.due = sent + inputs.interval;
                self.wanted = 0;
                self.asked_at = None;
                self.problem.clear();
            } else if held.base == 0 {
                // The source has nothing to be acknowledged.
                self.acknowledged = installed;
            }
        }
        let reached = self.confirmed.and_then(|point| point.at.checked_sub(point.before));
        self.wanted_at.take_if(|time| reached >= Some(*time));
        // A round is wanted when it is due or a caller waits for it. Without that, an ask still goes out to acknowledge
        // the installed snapshot, or to have an unusable one abandoned.
        self.is_asking = now >= self.due || self.wanted > installed || self.wanted_at.is_some();
        if self.is_asking || self.acknowledged != installed || self.unusable != 0 {
            out.ask = self.ask(inputs, self.is_asking, ASK_EVERY, now);
        } else {
            self.asked_at = None;
            self.unanswered_since = None;
        }
    }

    /// Gives up the current round if the source no longer holds it.
    fn check_round(&mut self, cut: Cut, base: u64) {
        let Some((_, held)) = self.take_answer() else { return };
        if cut.epoch == self.epoch && (held.base, held.open) != (base, cut.snapshot) {
            self.unusable = cut.snapshot;
            if held.problem.is_empty() {
                self.problem = "the source abandoned a round".into();
            }
        }
    }

    fn poll_pages(
        &mut self,
        inputs: &Inputs,
        round: (u64, u64),
        staged: &Position,
        now: Duration,
        out: &mut Outputs,
    ) {
        // Only without pending steps does the log show where to continue.
        if self.window.is_none() && inputs.pending == 0 && now >= self.paused_until {
            self.window = Some(Window::new(self.term, round, staged.clone(), now));
        }
        let Some(window) = &mut self.window else { return };
        while inputs.may_log
            && let Some(taken) = window.take(now).transpose()
        {
            match taken {
                Ok((start, page)) => out.steps.push(Step::Stage(start, page)),
                Err(_) => self.problem = "a page of records was damaged, and is read again".into(),
            }
        }
        let room = WINDOW_MAX.saturating_sub(inputs.pending + out.steps.len() as u64);
        out.read = window.request(room.min(inputs.pages_allowed), now);
    }

    /// Returns the time of the answered ask, and the answer.
    fn take_answer(&mut self) -> Option<(Duration, Held)> {
        let Answer { to, held } = self.answer.take()?;
        match &held {
            None => self.problem = "the source does not accept this cell as a subscriber".into(),
            Some(held) if !held.problem.is_empty() => self.problem.clone_from(&held.problem),
            Some(_) => {}
        }
        Some((to.sent, held?))
    }

    /// Ignores the answers to all earlier asks, and lets the next ask go out at once.
    fn forget_asks(&mut self, now: Duration) {
        self.floor = now;
        self.answer = None;
        self.asked_at = None;
        self.unanswered_since = None;
    }

    /// Returns the published snapshot if it is of the source's current epoch, and otherwise 0.
    fn base(&self, inputs: &Inputs) -> u64 {
        inputs.published.filter(|cut| cut.epoch == self.epoch).map_or(0, |cut| cut.snapshot)
    }

    fn ask(&mut self, inputs: &Inputs, wants_round: bool, every: Duration, now: Duration) -> Option<Ask> {
        if self.asked_at.is_some_and(|at| now < at + every) {
            return None;
        }
        self.asked_at = Some(now);
        self.unanswered_since.get_or_insert(now);
        let id = AskId { term: self.term, sent: now };
        let base = self.base(inputs);
        // The round may have been given up while its Publish was pending.
        let unusable = if self.unusable == base { 0 } else { self.unusable };
        Some(Ask {
            id,
            source_epoch: self.epoch,
            base,
            wants_round,
            unusable,
            missing_base: self.missing_base,
        })
    }
}
