//! Runs both sides against models of their logs, over a faulty link.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::*;

const TICK: Duration = Duration::from_millis(10);
const INTERVAL: Duration = Duration::from_secs(5);
const RECORDS_PER_PAGE: usize = 7;

type Files = BTreeMap<u8, u8>;

#[derive(Clone, Debug)]
enum Message {
    Ask(Ask),
    Read(Read),
    Answer(u64, Answer),
    Page(u64, Page),
}

#[derive(Clone, Default)]
struct SourceLog {
    files: Files,
    last: u64,
    base: Option<(u64, Files)>,
    open: Option<(u64, Files, Duration)>,
}

#[derive(Clone, Default)]
struct MirrorLog {
    files: Files,
    /// With the time of its cut in place of its age, as in `stage`.
    published: Option<Cut>,
    stage: Stage,
    staged: Vec<Bytes>,
    is_full: bool,
}

#[derive(Default)]
struct World {
    now: Duration,
    random: u64,
    /// The percentage of messages that are lost, repeated, damaged and delayed, each.
    faults: u64,
    /// The link's time per page, behind which later messages from the source queue.
    page_time: Duration,
    link_busy_until: Duration,
    queueing_max: Duration,
    link: Vec<(Duration, Message)>,
    epoch: u64,
    source: SourceLog,
    publisher: Publisher,
    /// The files of every snapshot, by epoch and number.
    history: BTreeMap<(u64, u64), Files>,
    /// The last time at which the source had each state.
    last_seen: BTreeMap<Files, Duration>,
    mirror: MirrorLog,
    term: u64,
    subscriber: Subscriber,
    proposed: VecDeque<Step>,
    entries: u64,
    full_rounds: u64,
    abandoned: u64,
}

impl World {
    fn new(seed: u64, faults: u64) -> Self {
        let mut world = Self { random: seed, faults, epoch: 1, now: INTERVAL, ..Self::default() };
        world.elect_mirror_leader();
        world.source.files = (0..40).map(|key| (key, 1)).collect();
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random += 1;
        xxhash_rust::xxh3::xxh3_64(&self.random.to_le_bytes()) % limit
    }

    fn is_faulty(&mut self) -> bool {
        self.below(100) < self.faults
    }

    /// Some of the old leader's proposals commit, in order.
    fn elect_mirror_leader(&mut self) {
        let committed = self.below(self.proposed.len() as u64 + 1) as usize;
        std::mem::take(&mut self.proposed).into_iter().take(committed).for_each(|step| self.apply(step));
        self.term += 1;
        self.subscriber = Subscriber::new(self.term, self.now);
    }

    fn write(&mut self) {
        let (key, value) = (self.below(60) as u8, self.below(200) as u8);
        if value < 40 {
            self.source.files.remove(&key);
        } else {
            self.source.files.insert(key, value);
        }
    }

    fn send(&mut self, mut message: Message) {
        let mut at = self.now;
        if let Message::Page(..) | Message::Answer(..) = message {
            at = at.max(self.link_busy_until);
            self.queueing_max = self.queueing_max.max(at - self.now);
        }
        if let Message::Page(_, page) = &mut message {
            self.link_busy_until = at + self.page_time;
            if self.is_faulty() {
                match self.below(3) {
                    0 => page.records.push(Bytes::from_static(&[1, 1])),
                    1 => page.is_last = !page.is_last,
                    _ => page.end.cursor = Bytes::from_static(&[200]),
                }
            }
        }
        for _ in 0..1 + u8::from(self.is_faulty()) - u8::from(self.is_faulty()) {
            let delay = if self.is_faulty() { self.below(12_000) } else { 50 };
            self.link.push((at + Duration::from_millis(delay), message.clone()));
        }
    }

    fn held(&self) -> Held {
        let SourceLog { files, base, open, .. } = &self.source;
        Held {
            base: base.as_ref().map_or(0, |it| it.0),
            open: open.as_ref().map_or(0, |it| it.0),
            open_age: open.as_ref().map_or(Duration::ZERO, |it| self.now - it.2),
            is_unchanged: base.as_ref().is_some_and(|it| it.1 == *files),
            problem: String::new(),
        }
    }

    fn tick_source(&mut self) {
        self.last_seen.insert(self.source.files.clone(), self.now);
        let held = self.held();
        let Duties { release, cut, answer } = self.publisher.poll(&held, self.now);
        self.entries += u64::from(release.is_some() || cut);
        let source = &mut self.source;
        match release {
            Some(Release::Acknowledge(_)) => source.base = source.open.take().map(|it| (it.0, it.1)),
            Some(Release::Abandon(_)) => (source.open, self.abandoned) = (None, self.abandoned + 1),
            Some(Release::DropBase(_)) => source.base = None,
            None => {}
        }
        if cut {
            source.last += 1;
            source.open = Some((source.last, source.files.clone(), self.now));
            self.history.insert((self.epoch, source.last), source.files.clone());
        }
        let (held, source) = (self.held(), &self.source);
        let page = self.publisher.next_page((held.base, held.open), |cursor| {
            let (old, new) = (source.base.clone().unwrap_or_default().1, &source.open.as_ref()?.1);
            let changed =
                (cursor.first().copied().unwrap_or(0)..=u8::MAX).filter(|key| old.get(key) != new.get(key));
            let mut keys: Vec<u8> = changed.take(RECORDS_PER_PAGE + 1).collect();
            let next = (keys.len() > RECORDS_PER_PAGE).then(|| Bytes::from_iter(keys.pop()));
            let record = |key: &u8| Bytes::from_iter([*key].into_iter().chain(new.get(key).copied()));
            Some((keys.iter().map(record).collect(), next))
        });
        let epoch = self.epoch;
        let messages = answer.map(|it| Message::Answer(epoch, it)).into_iter();
        messages.chain(page.map(|it| Message::Page(epoch, it))).for_each(|message| self.send(message));
    }

    fn apply(&mut self, step: Step) {
        self.entries += 1;
        let log = &mut self.mirror;
        match (step, log.stage.clone()) {
            (Step::Begin { cut, base }, Stage::Idle) => {
                assert!(
                    base == 0 || log.published.map(|it| (it.epoch, it.snapshot)) == Some((cut.epoch, base))
                );
                (log.stage, log.is_full) =
                    (Stage::Receiving { cut, base, position: Some(Position::default()) }, base == 0);
            }
            (Step::Stage(start, page), Stage::Receiving { cut, base, position }) => {
                assert_eq!((Some(start), page.snapshot), (position, cut.snapshot));
                log.staged.extend(page.records);
                log.stage = Stage::Receiving { cut, base, position: (!page.is_last).then_some(page.end) };
            }
            (Step::Publish, Stage::Receiving { cut, position: None, .. }) => {
                (log.published, log.stage) = (Some(cut), Stage::Installing);
            }
            (Step::Install, Stage::Installing) => {
                if log.is_full {
                    log.files.clear();
                    self.full_rounds += 1;
                }
                for record in std::mem::take(&mut log.staged) {
                    match record[..] {
                        [key, value] => log.files.insert(key, value),
                        _ => log.files.remove(&record[0]),
                    };
                }
                let cut = log.published.unwrap();
                assert_eq!(log.files, self.history[&(cut.epoch, cut.snapshot)]);
                log.stage = Stage::Idle;
            }
            (Step::Discard, Stage::Receiving { .. }) => log.stage = Stage::Discarding,
            (Step::Discard, Stage::Discarding) => (log.stage, log.staged) = (Stage::Idle, Vec::new()),
            (step, stage) => panic!("{step:?} in {stage:?}"),
        }
    }

    fn age(&self) -> Option<Duration> {
        self.subscriber.age(self.published(), self.now)
    }

    fn published(&self) -> Option<Cut> {
        self.mirror.published.map(|cut| Cut { age: self.now - cut.age, ..cut })
    }

    fn tick(&mut self) {
        self.now += TICK;
        let (due, later) = std::mem::take(&mut self.link).into_iter().partition(|(at, _)| *at <= self.now);
        self.link = later;
        for (_, message) in Vec::into_iter(due) {
            match message {
                Message::Ask(ask) => self.publisher.asked(ask, self.epoch, self.now),
                Message::Read(read) => self.publisher.read(read),
                Message::Answer(epoch, _) | Message::Page(epoch, _)
                    if !self.subscriber.hears_epoch(epoch) => {}
                Message::Answer(_, answer) => self.subscriber.answered(answer, self.now),
                Message::Page(_, page) => self.subscriber.receive(page),
            }
        }
        self.tick_source();
        if let Some(step) = self.proposed.pop_front() {
            self.apply(step);
        }
        let inputs = Inputs {
            published: self.published(),
            stage: self.mirror.stage.clone(),
            pending: self.proposed.len() as u64,
            may_log: !self.is_faulty(),
            pages_allowed: u64::MAX,
            is_fetched: !self.is_faulty(),
            interval: INTERVAL,
        };
        let Outputs { ask, read, steps } = self.subscriber.poll(&inputs, self.now);
        ask.map(Message::Ask).into_iter().chain(read.map(Message::Read)).for_each(|it| self.send(it));
        self.proposed.extend(steps.into_iter().map(|step| match step {
            Step::Begin { cut, base } => Step::Begin { cut: Cut { age: self.now - cut.age, ..cut }, base },
            step => step,
        }));
        // The source had the mirror's files at the recovery point or later.
        if let (Some(age), Some(cut)) = (self.age(), self.mirror.published) {
            assert!(self.last_seen[&self.history[&(cut.epoch, cut.snapshot)]] >= self.now - age);
        }
    }

    fn run(&mut self, time: Duration) {
        (0..time.as_millis() / TICK.as_millis()).for_each(|_| self.tick());
    }

    /// Returns the time until the mirror equals the source and has acknowledged that.
    fn converge(&mut self) -> Duration {
        let start = self.now;
        while self.mirror.files != self.source.files
            || !self.held().is_unchanged
            || self.source.open.is_some()
        {
            assert!(self.now < start + 20 * INTERVAL, "{:?}\n{:?}", self.subscriber, self.held());
            self.tick();
        }
        self.now - start
    }
}

#[test]
fn faulty_link_and_leader_changes_never_cost_a_snapshot() {
    for seed in 0..30 {
        let mut world = World::new(seed << 32, 15);
        for _ in 0..6000 {
            match world.below(400) {
                0 => world.publisher = Publisher::default(),
                1 => world.elect_mirror_leader(),
                2..20 => world.write(),
                _ => {}
            }
            world.tick();
        }
        world.faults = 0;
        world.converge();
        assert_eq!((world.full_rounds, world.abandoned), (1, 0), "seed {seed}");
    }
}

#[test]
fn either_leader_may_change_at_every_step() {
    for (step, side) in (0..120).flat_map(|step| [(step, 0), (step, 1), (step, 2)]) {
        let mut world = World::new(step, 0);
        for _ in 0..2 {
            (0..step).for_each(|_| world.tick());
            if side != 0 {
                world.elect_mirror_leader();
            }
            if side != 1 {
                world.publisher = Publisher::default();
            }
            world.converge();
            (0..30).for_each(|_| world.write());
            world.subscriber.prompt(world.source.last + 1);
        }
        world.converge();
        assert_eq!((world.full_rounds, world.abandoned), (1, 0), "step {step}");
    }
}

#[test]
fn converges_when_either_side_gives_up_rounds_or_the_base() {
    for seed in 0..20 {
        let mut world = World::new(seed << 32, 10);
        for _ in 0..6000 {
            match (world.below(600), &world.mirror.stage) {
                (0, _) => world.source.open = None,
                (1, _) => world.source.base = None,
                (2..5, Stage::Receiving { cut, .. }) => world.subscriber.give_up(cut.snapshot, "lost".into()),
                (5, _) => world.elect_mirror_leader(),
                (6..40, _) => world.write(),
                _ => {}
            }
            world.tick();
        }
        world.faults = 0;
        world.converge();
    }
}

#[test]
fn forced_recovery_of_either_side_takes_a_full_round() {
    for is_source in [true, false] {
        let mut world = World::new(1, 0);
        world.converge();
        let (source, mirror) = (world.source.clone(), world.mirror.clone());
        world.source.files.insert(100, 1);
        world.converge();
        world.publisher = Publisher::default();
        if is_source {
            // The next snapshot has the number of the one that the mirror has installed.
            (world.source, world.epoch) = (source, 2);
            world.source.files.insert(101, 1);
        } else {
            world.mirror = mirror;
            world.elect_mirror_leader();
        }
        world.converge();
        assert_eq!(world.full_rounds, 2);
    }
}

#[test]
fn idle_mirror_logs_nothing_and_restarts_with_a_conservative_point() {
    let mut world = World::new(1, 0);
    world.converge();
    let entries = world.entries;
    world.run(20 * INTERVAL);
    assert!(world.age().unwrap() < INTERVAL + Duration::from_secs(1));
    world.elect_mirror_leader();
    assert!(world.age().unwrap() > 20 * INTERVAL);
    world.run(Duration::from_secs(1));
    assert!(world.age().unwrap() <= Duration::from_secs(1));
    assert_eq!(world.entries, entries);
}

#[test]
fn recovery_point_ages_while_the_source_is_silent() {
    let mut world = World::new(1, 0);
    world.converge();
    for _ in 0..3000 {
        world.link.clear();
        world.tick();
    }
    assert!(world.age().unwrap() >= 3000 * TICK);
    assert_eq!(world.subscriber.problem(), "the source does not answer");
    world.run(INTERVAL);
    assert_eq!(world.subscriber.problem(), "");
}

#[test]
fn request_starts_a_round_before_the_interval_ends() {
    for is_inbound in [false, true] {
        let mut world = World::new(1, 0);
        world.converge();
        world.source.files.insert(100, 1);
        if is_inbound {
            world.subscriber.hurry(world.now);
        } else {
            world.subscriber.prompt(world.source.last + 1);
        }
        assert!(world.converge() < INTERVAL / 4);
    }
}

#[test]
fn window_grows_on_a_fast_link_and_stays_short_on_a_slow_one() {
    let transfer = |page_time| {
        let mut world = World { page_time, ..World::new(1, 0) };
        world.source.files = (0..=u8::MAX).map(|key| (key, 1)).collect();
        (world.converge(), world.queueing_max)
    };
    // 37 pages take over 2 s at the initial window.
    assert!(transfer(Duration::ZERO).0 < Duration::from_millis(1800));
    assert!(transfer(10 * TICK).1 <= Duration::from_millis(800));
}
