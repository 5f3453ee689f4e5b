//! Tests of the planner's per-server limits.

use super::*;

/// The next step of each chunk, and the bytes of a copy.
struct Steps(BTreeMap<u64, (Step, u64)>);

impl ClusterView for Steps {
    fn step(&mut self, chunk: ChunkId, _: &[ServerId]) -> Option<(Step, u64)> {
        self.0.get(&chunk.raw()).cloned()
    }

    fn target(&mut self, _: ChunkId, targets: &Targets<'_>) -> Option<ServerId> {
        Some(server(2)).filter(|server| targets.is_free(*server))
    }

    fn places(&mut self, _: ChunkId, indexes: &[u8], _: &Targets<'_>) -> Vec<(u8, ServerId)> {
        indexes.iter().map(|index| (*index, server((index + 1).into()))).collect()
    }

    fn has_in_doubt(&self, _: ServerId, _: ChunkId) -> bool {
        false
    }
}

/// Steps among servers with twelve disks each.
struct ManyDisks(Steps);

impl ClusterView for ManyDisks {
    fn step(&mut self, chunk: ChunkId, failing: &[ServerId]) -> Option<(Step, u64)> {
        self.0.step(chunk, failing)
    }

    fn target(&mut self, chunk: ChunkId, targets: &Targets<'_>) -> Option<ServerId> {
        self.0.target(chunk, targets)
    }

    fn places(&mut self, chunk: ChunkId, indexes: &[u8], targets: &Targets<'_>) -> Vec<(u8, ServerId)> {
        self.0.places(chunk, indexes, targets)
    }

    fn has_in_doubt(&self, _: ServerId, _: ChunkId) -> bool {
        false
    }

    fn disks(&self, _: ServerId) -> usize {
        12
    }
}

#[test]
fn servers_with_many_disks_get_more_transfers_while_those_end_promptly() {
    let mut jobs = Jobs::default();
    let mut ledger = Ledger::default();
    (1..=1000).for_each(|raw| ledger.note(ChunkId::from_raw(raw), None, Some(Urgency::TooFew)));
    let fetch = (Step::Fetch { sources: vec![(server(1), version(1))] }, 64 << 20);
    let mut steps = ManyDisks(Steps((1..=1000).map(|raw| (raw, fetch.clone())).collect()));
    let mut now = Duration::ZERO;
    let mut running = std::collections::VecDeque::new();
    let mut running_after = |completions: usize, interval: Duration| {
        for _ in 0..completions {
            now += interval;
            let plan = jobs.plan(now, &Limits::default(), &ledger, &mut steps);
            running.extend(plan.jobs.into_iter().map(|(chunk, _)| chunk));
            let done = running.pop_front().unwrap();
            ledger.note(done, None, None);
            jobs.follow(done, None);
        }
        running.len() + 1
    };
    assert_eq!(running_after(1, Duration::ZERO), 4);
    assert_eq!(running_after(100, Duration::from_millis(100)), 92);
    assert!((25..=51).contains(&running_after(300, Duration::from_millis(600))));
}

#[test]
fn quiesced_chunk_ignores_server_limits() {
    let (mut jobs, mut ledger) = (Jobs::default(), Ledger::default());
    let chunk = ChunkId::from_raw;
    (1..4).for_each(|raw| ledger.note(chunk(raw), None, Some(Urgency::TooFew)));
    let large = (Step::Fetch { sources: vec![(server(1), version(1))] }, 256 << 20);
    let mut room = Steps((1..4).map(|raw| (raw, large.clone())).collect());
    let mut plan = |jobs: &mut Jobs, ledger: &Ledger, second| {
        let plan = jobs.plan(Duration::from_secs(second), &Limits::default(), ledger, &mut room);
        plan.jobs.into_iter().map(|(chunk, _)| chunk.raw()).collect::<Vec<_>>()
    };
    assert_eq!(plan(&mut jobs, &ledger, 0), [1], "the others do not fit");
    ledger.quiescer.need(chunk(3), Urgency::TooFew, Duration::ZERO);
    ledger.quiescer.turn(Duration::from_secs(6));
    assert!(ledger.quiescer.is_held(chunk(3)));
    assert_eq!(plan(&mut jobs, &ledger, 7), [3]);
    assert!(plan(&mut jobs, &ledger, 8).is_empty());
}

#[test]
fn deferred_job_runs_when_server_is_free() {
    let (mut jobs, mut ledger) = (Jobs::default(), Ledger::default());
    let limits = Limits { verifications: 1, ..Limits::default() };
    (1..3).for_each(|raw| ledger.note(ChunkId::from_raw(raw), None, Some(Urgency::TooMany)));
    let (busy, free) = ((server(1), 0), (server(2), 0));
    let step = |copies: &[_]| (Step::Verify { copies: copies.to_vec() }, 1);
    let mut room = Steps([(1, step(&[busy])), (2, step(&[busy, free]))].into());
    let plan = |jobs: &mut Jobs, room: &mut Steps| {
        let plan = jobs.plan(Duration::ZERO, &limits, &ledger, room);
        plan.jobs.into_iter().map(|(chunk, job)| (chunk.raw(), job)).collect::<Vec<_>>()
    };
    let verify = |(server, index)| Job::Verify { server, index };
    assert_eq!(plan(&mut jobs, &mut room), [(1, verify(busy)), (2, verify(free))]);

    room.0 = [(2, step(&[busy]))].into();
    for chunk in [1, 2].map(ChunkId::from_raw) {
        jobs.follow(chunk, room.step(chunk, &[]).as_ref().map(|(step, _)| step));
    }
    assert_eq!(plan(&mut jobs, &mut room), [(2, verify(busy))]);
}

#[test]
fn transfer_timeout_doubles_until_the_chunk_is_repaired() {
    let (mut jobs, mut ledger, chunk) = (Jobs::default(), Ledger::default(), ChunkId::from_raw(1));
    ledger.note(chunk, None, Some(Urgency::TooFew));
    let mut room = Steps([(1, (Step::Fetch { sources: vec![(server(1), version(1))] }, 64 << 20))].into());
    let mut starts = |jobs: &mut Jobs, minutes: std::ops::Range<u64>| -> Vec<u64> {
        let mut plan =
            |minute| jobs.plan(Duration::from_secs(60 * minute), &Limits::default(), &ledger, &mut room);
        minutes.filter(|minute| !plan(*minute).jobs.is_empty()).collect()
    };
    assert_eq!(starts(&mut jobs, 0..50), [0, 1, 3, 7, 15, 31, 47]);
    jobs.follow(chunk, None);
    assert_eq!(starts(&mut jobs, 50..51), [50]);
    // A reported failure is not a timeout.
    jobs.failed(chunk, None, Duration::from_secs(60 * 50));
    assert_eq!(starts(&mut jobs, 51..55), [51, 52, 54]);
}

/// Steps whose fetches progress until a flag is cleared.
struct Fetching {
    steps: Steps,
    is_progressing: bool,
}

impl ClusterView for Fetching {
    fn step(&mut self, chunk: ChunkId, failing: &[ServerId]) -> Option<(Step, u64)> {
        self.steps.step(chunk, failing)
    }

    fn target(&mut self, chunk: ChunkId, targets: &Targets<'_>) -> Option<ServerId> {
        self.steps.target(chunk, targets)
    }

    fn places(&mut self, chunk: ChunkId, indexes: &[u8], targets: &Targets<'_>) -> Vec<(u8, ServerId)> {
        self.steps.places(chunk, indexes, targets)
    }

    fn has_in_doubt(&self, _: ServerId, _: ChunkId) -> bool {
        false
    }

    fn is_fetching(&self, _: ServerId, _: ChunkId) -> bool {
        self.is_progressing
    }
}

#[test]
fn transfer_is_repeated_only_when_it_stops_progressing() {
    let mut jobs = Jobs::default();
    let mut ledger = Ledger::default();
    ledger.note(ChunkId::from_raw(1), None, Some(Urgency::TooFew));
    let steps = Steps([(1, (Step::Fetch { sources: vec![(server(1), version(1))] }, 64 << 20))].into());
    let mut cluster = Fetching { steps, is_progressing: true };
    let mut starts = Vec::new();
    for minute in 0..=30 {
        cluster.is_progressing = minute < 30;
        let plan = jobs.plan(Duration::from_secs(60 * minute), &Limits::default(), &ledger, &mut cluster);
        if !plan.jobs.is_empty() {
            starts.push(minute);
        }
    }
    assert_eq!(starts, [0, 30]);
}

#[test]
fn chunk_gets_one_row_change_per_round() {
    let (mut jobs, mut ledger, chunk) = (Jobs::default(), Ledger::default(), ChunkId::from_raw(1));
    ledger.note(chunk, None, Some(Urgency::TooMany));
    let remove = |number| Steps([(1, (Step::Remove { server: server(number) }, 1))].into());
    let (now, limits) = (Duration::ZERO, Limits::default());
    assert_eq!(jobs.plan(now, &limits, &ledger, &mut remove(1)).jobs.len(), 1);
    // A report changes which copy is surplus before the first removal is applied.
    jobs.follow(chunk, Some(&Step::Remove { server: server(2) }));
    assert_eq!(jobs.plan_more(now, &limits, &ledger, &mut remove(2)).jobs, []);
    assert_eq!(jobs.plan(now, &limits, &ledger, &mut remove(2)).jobs.len(), 1);
}

#[test]
fn next_step_of_a_chunk_does_not_wait_for_the_cursor() {
    let (mut jobs, mut ledger, first) = (Jobs::default(), Ledger::default(), ChunkId::from_raw(1));
    (1..2000).for_each(|raw| ledger.note(ChunkId::from_raw(raw), None, Some(Urgency::LastCopy)));
    let fetch = (Step::Fetch { sources: vec![(server(1), version(1))] }, 1 << 20);
    let mut steps = Steps((1..2000).map(|raw| (raw, fetch.clone())).collect());
    jobs.plan(Duration::ZERO, &Limits::default(), &ledger, &mut steps);
    let (server, version) = (server(2), version(1));
    steps.0.insert(1, (Step::Add { server, version }, 1 << 20));
    jobs.follow(first, Some(&Step::Add { server, version }));
    let plan = jobs.plan(Duration::ZERO, &Limits::default(), &ledger, &mut steps);
    assert!(plan.jobs.contains(&(first, Job::Add { server, version })));
}

#[test]
fn shard_for_a_busy_server_does_not_wait_for_the_timeout_of_the_others() {
    let (mut jobs, mut ledger, chunk) = (Jobs::default(), Ledger::default(), ChunkId::from_raw);
    ledger.note(chunk(1), None, Some(Urgency::TooFew));
    ledger.note(chunk(2), None, Some(Urgency::Misplaced));
    let encode = |indexes: &[u8]| {
        Step::Build(Build {
            indexes: indexes.into(),
            version: version(2),
            code: mooseng_types::Code::new(2, 1).unwrap(),
            origin: Origin::Copies(vec![server(9)]),
            made_of: version(1),
            to: None,
            replaces: false,
        })
    };
    let fetch = Step::Fetch { sources: vec![(server(1), version(1))] };
    let mut steps = Steps([(1, (fetch, 256 << 20)), (2, (encode(&[1, 2, 3]), 2))].into());
    let mut started = |jobs: &mut Jobs, left: &[u8]| -> Vec<u8> {
        steps.0.insert(2, (encode(left), 2));
        jobs.follow(chunk(2), Some(&encode(left)));
        let plan = jobs.plan(Duration::ZERO, &Limits::default(), &ledger, &mut steps);
        steps.0.remove(&1);
        let index = |(_, job)| if let Job::Build { index, .. } = job { Some(index) } else { None };
        plan.jobs.into_iter().filter_map(index).collect()
    };
    assert_eq!(started(&mut jobs, &[1, 2, 3]), [2, 3]);
    jobs.follow(chunk(1), None);
    assert_eq!(started(&mut jobs, &[1, 3]), [0; 0], "shard 3 is still on its way");
    assert_eq!(started(&mut jobs, &[1]), [1]);
}

#[test]
fn small_moves_do_not_keep_a_large_endangered_chunk_waiting() {
    let (mut jobs, mut ledger, chunk) = (Jobs::default(), Ledger::default(), ChunkId::from_raw);
    let fetch = |mib: u64| (Step::Fetch { sources: vec![(server(1), version(1))] }, mib << 20);
    let mut steps = Steps((1..100).map(|raw| (raw, fetch(16))).chain([(100, fetch(64))]).collect());
    let mut plan = |jobs: &mut Jobs, ledger: &Ledger| {
        let plan = jobs.plan(Duration::ZERO, &Limits::default(), ledger, &mut steps);
        plan.jobs.into_iter().map(|(chunk, _)| chunk.raw()).collect::<Vec<_>>()
    };
    (1..100).for_each(|raw| ledger.note(chunk(raw), None, Some(Urgency::Misplaced)));
    assert_eq!(plan(&mut jobs, &ledger).len(), 16);
    ledger.note(chunk(100), None, Some(Urgency::LastCopy));
    ledger.note(chunk(1), None, None);
    jobs.follow(chunk(1), None);
    assert_eq!(plan(&mut jobs, &ledger), [100]);
}
