//! Tests of the scheduler, against a disk that serves one job at a time in the order of their starts.

use mooseng_types::{ChunkId, ChunkVersion, SessionId};
use proptest::prelude::*;

use super::*;

const THREADS: usize = 4;
/// A hard disk's time for 1 MiB, and for 64 KiB.
const BULK: Duration = Duration::from_millis(15);
const SMALL: Duration = Duration::from_millis(8);
const URGENT: Owner = Owner::Background(Priority::Urgent);
const REPAIR: Owner = Owner::Background(Priority::Repair);
const LOW: Owner = Owner::Background(Priority::Low);

fn client(number: u64) -> Owner {
    Owner::Client(SessionId::from_raw(number))
}

/// An owner that keeps `depth` jobs outstanding, and pauses before it replaces one.
#[derive(Clone, Copy)]
struct Load {
    owner: Owner,
    depth: usize,
    cost: Duration,
    pause: Duration,
}

fn greedy(owner: Owner, depth: usize) -> Load {
    Load { owner, depth, cost: BULK, pause: Duration::ZERO }
}

fn quiet(owner: Owner) -> Load {
    Load { owner, depth: 1, cost: SMALL, pause: Duration::from_millis(203) }
}

/// What a load has got in a minute, after some time to settle.
#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    share: f64,
    longest: Duration,
    most_running: usize,
}

fn run(loads: &[Load], mode: RepairMode) -> Vec<Outcome> {
    let settled = Duration::from_secs(5);
    let measured = Duration::from_secs(60);
    let mut scheduler = Scheduler::new(THREADS);
    scheduler.set_repair_mode(mode);
    let mut outcomes = vec![Outcome::default(); loads.len()];
    let mut arrivals = Vec::new();
    for (index, load) in loads.iter().enumerate() {
        arrivals.extend(std::iter::repeat_n((Duration::ZERO, index), load.depth));
    }
    let mut at_disk: VecDeque<(Duration, Running, usize, Duration)> = VecDeque::new();
    let mut now = Duration::ZERO;
    while now < settled + measured {
        for (_, index) in arrivals.extract_if(.., |(at, _)| *at <= now) {
            scheduler.push(now, Ticket::transfer(loads[index].owner), (index, now));
        }
        while at_disk.len() < THREADS
            && let Some((running, (index, arrived))) = scheduler.start(now)
        {
            let ends = at_disk.back().map_or(now, |last| last.0) + loads[index].cost;
            at_disk.push_back((ends, running, index, arrived));
            if now > settled {
                let own = at_disk.iter().filter(|job| job.2 == index).count();
                outcomes[index].most_running = outcomes[index].most_running.max(own);
            }
        }
        now = arrivals.iter().map(|(at, _)| *at).chain(at_disk.front().map(|job| job.0)).min().unwrap();
        if let Some((_, running, index, arrived)) = at_disk.pop_front_if(|job| job.0 == now) {
            scheduler.finish(now, running);
            arrivals.push((now + loads[index].pause, index));
            if now > settled {
                outcomes[index].share += loads[index].cost.as_secs_f64() / measured.as_secs_f64();
            }
            if arrived > settled {
                outcomes[index].longest = outcomes[index].longest.max(now - arrived);
            }
        }
    }
    outcomes
}

#[test]
fn each_class_has_its_share_beside_any_number_of_clients() {
    for (clients, cost) in [(1, BULK), (2, BULK), (3, BULK), (50, BULK), (1, 4 * BULK), (5, 4 * BULK)] {
        for (owner, expected) in [(URGENT, 0.6), (REPAIR, 0.4), (LOW, 0.1)] {
            let mut loads = vec![greedy(owner, 4)];
            loads.extend((1..=clients).map(|number| greedy(client(number), 8)));
            loads.iter_mut().for_each(|load| load.cost = cost);
            let share = run(&loads, RepairMode::Yielding)[0].share;
            assert!((share - expected).abs() < 0.06, "{owner:?} gets {share:.2} beside {clients} clients");
        }
    }
}

#[test]
fn unthrottled_repair_has_the_highest_share() {
    let outcomes = run(&[greedy(LOW, 4), greedy(client(1), 8)], RepairMode::Unthrottled);
    assert!(outcomes[0].share > 0.55, "{outcomes:?}");
    assert_eq!(run(&[greedy(REPAIR, 4), quiet(client(1))], RepairMode::Unthrottled)[0].most_running, 3);
}

#[test]
fn a_lone_owner_gets_the_whole_disk() {
    for (owner, threads) in [(client(1), THREADS), (LOW, THREADS - 1)] {
        let outcome = run(&[greedy(owner, 8)], RepairMode::Yielding)[0];
        assert!(outcome.share > 0.99 && outcome.most_running == threads, "{owner:?}: {outcome:?}");
    }
}

#[test]
fn clients_share_equally_whatever_their_depth() {
    for others in [1, 7] {
        let mut loads = vec![greedy(client(0), 200)];
        loads.extend((1..=others).map(|number| greedy(client(number), 1)));
        for outcome in run(&loads, RepairMode::Yielding) {
            let relative = outcome.share * loads.len() as f64;
            assert!((0.85..1.15).contains(&relative), "{outcome:?} among {}", loads.len());
        }
    }
}

#[test]
fn quiet_client_waits_for_one_transfer_of_a_greedy_neighbour() {
    for neighbour in [client(2), URGENT, REPAIR, LOW, Owner::Maintenance] {
        let outcomes = run(&[quiet(client(1)), greedy(neighbour, 32)], RepairMode::Yielding);
        assert!(outcomes[0].longest <= BULK + SMALL, "{neighbour:?}: {outcomes:?}");
        assert!(outcomes[0].share + outcomes[1].share > 0.97, "the disk idles: {outcomes:?}");
    }
}

#[test]
fn fast_disk_stays_parallel_when_it_is_shared() {
    let flash = Load { cost: Duration::from_micros(400), ..greedy(client(2), 32) };
    let outcomes = run(&[Load { cost: flash.cost, ..quiet(client(1)) }, flash], RepairMode::Yielding);
    assert_eq!(outcomes[1].most_running, THREADS);
}

#[test]
fn slow_syncs_of_one_client_run_together() {
    let mut scheduler = Scheduler::new(THREADS);
    scheduler.push(Duration::ZERO, Ticket::transfer(client(2)), ());
    let mut now = Duration::ZERO;
    for _ in 0..20 {
        scheduler.push(now, Ticket::transfer(client(1)), ());
        while let Some((running, ())) = scheduler.start(now) {
            now += BULK;
            scheduler.finish(now, running);
        }
    }
    for ticket in [Ticket::transfer, Ticket::commit, Ticket::commit, Ticket::transfer] {
        scheduler.push(now, ticket(client(1)), ());
    }
    assert_eq!(std::iter::from_fn(|| scheduler.start(now)).count(), 3);
}

#[test]
fn long_maintenance_holds_up_no_transfer() {
    for threads in 2..=8 {
        let mut scheduler = Scheduler::new(threads);
        let mut started = |owner| {
            (0..8).for_each(|_| scheduler.push(Duration::ZERO, Ticket::transfer(owner), ()));
            std::iter::from_fn(|| scheduler.start(Duration::ZERO)).count()
        };
        assert_eq!(started(Owner::Maintenance), threads / 2);
        assert!(started(LOW) >= 1, "{threads} threads");
    }
}

#[test]
fn full_queue_refuses_only_those_who_filled_it() {
    let mut scheduler = Scheduler::new(THREADS);
    let mut fill = |owner| {
        let mut added = 0;
        while scheduler.has_room(owner) {
            scheduler.push(Duration::ZERO, Ticket::transfer(owner), ());
            added += 1;
        }
        added
    };
    assert_eq!([LOW, client(1), client(2), URGENT].map(&mut fill), [1024, 1024, CLIENT_WAITING_MIN, 1024]);
    let others: usize = (3..5000).map(|number| fill(client(number))).sum();
    assert_eq!(1024 + CLIENT_WAITING_MIN + others, CLIENTS_WAITING_MAX);
}

#[test]
fn idle_clients_are_forgotten() {
    let mut scheduler = Scheduler::new(THREADS);
    for number in 0..1000 {
        let now = Duration::from_millis(100 * number);
        scheduler.push(now, Ticket::transfer(client(number)), ());
        let (running, ()) = scheduler.start(now).unwrap();
        scheduler.finish(now, running);
        assert!(scheduler.owners.len() <= 41);
    }
}

fn read_of(chunk: u64, piece: u64) -> Ticket {
    let replica = ReplicaId::full_copy(ChunkId::from_raw(chunk));
    let extent =
        Extent { replica, version: ChunkVersion::from_raw(1), start: piece << 20, end: (piece + 1) << 20 };
    Ticket { extent: Some(extent), ..Ticket::transfer(client(1)) }
}

fn write_of(chunk: u64, piece: u64) -> Ticket {
    Ticket { ordered_by: Some(ReplicaId::full_copy(ChunkId::from_raw(chunk))), ..read_of(chunk, piece) }
}

#[test]
fn writes_of_other_blocks_run_together_up_to_a_sync() {
    let mut scheduler = Scheduler::new(8);
    let sync = Ticket { access: Access::Commit, extent: None, ..write_of(1, 0) };
    let mut tickets = vec![write_of(1, 2), write_of(1, 0), sync];
    tickets.extend((3..10).map(|piece| write_of(1, piece)));
    for ticket in tickets {
        scheduler.push(Duration::ZERO, ticket, ());
    }
    let mut together = Vec::new();
    while !scheduler.is_empty() {
        let started: Vec<_> = std::iter::from_fn(|| scheduler.start(Duration::ZERO)).collect();
        together.push(started.len());
        for (running, ()) in started {
            scheduler.finish(Duration::ZERO, running);
        }
    }
    assert_eq!(together, [2, 1, 6, 1]);
}

#[test]
fn interleaved_streams_reach_the_disk_in_runs() {
    for ticket_of in [read_of, write_of] {
        let mut scheduler = Scheduler::new(THREADS);
        for piece in 0..8 {
            for chunk in 0..3 {
                scheduler.push(Duration::ZERO, ticket_of(chunk, piece), chunk);
            }
        }
        let mut order = String::new();
        while let Some((running, chunk)) = scheduler.start(Duration::ZERO) {
            order.push_str(&chunk.to_string());
            scheduler.finish(Duration::ZERO, running);
        }
        assert_eq!(order, "000011112222000011112222");
    }
}

fn any_ticket() -> impl Strategy<Value = Ticket> {
    let owners =
        vec![client(1), client(2), client(3), Owner::Server, URGENT, REPAIR, LOW, Owner::Maintenance];
    let accesses = vec![Access::Transfer, Access::Commit];
    let copies = prop::option::of((0..3_u64).prop_map(|raw| ReplicaId::full_copy(ChunkId::from_raw(raw))));
    let blocks = prop::option::weighted(0.7, (1..3_u32, 0..6_u64, 1..3_u64));
    (prop::sample::select(owners), prop::sample::select(accesses), copies, blocks).prop_map(
        |(owner, access, ordered_by, blocks)| {
            let extent = ordered_by.zip(blocks).map(|(replica, (version, start, length))| Extent {
                replica,
                version: ChunkVersion::from_raw(version),
                start,
                end: start + length,
            });
            Ticket { owner, access, ordered_by, extent }
        },
    )
}

/// Whether the result of two jobs can depend on their order.
fn order_matters(one: &Ticket, other: &Ticket) -> bool {
    if one.ordered_by.is_none() || one.ordered_by != other.ordered_by {
        return false;
    }
    let (Some(one), Some(other)) = (one.extent, other.extent) else { return true };
    one.version != other.version || (one.start..one.end).any(|byte| (other.start..other.end).contains(&byte))
}

proptest! {
    #[test]
    fn every_job_runs_once_and_those_of_a_copy_in_order(
        threads in 1..6_usize,
        steps in prop::collection::vec((prop::option::of(any_ticket()), 0..6_usize, 0..900_u64), 1..200),
    ) {
        let mut scheduler = Scheduler::new(threads);
        let mut unfinished = BTreeMap::new();
        let mut running = Vec::new();
        let mut now = Duration::ZERO;
        let draining = std::iter::repeat_n((None, 0, 1), steps.len());
        for (number, (ticket, ending, millis)) in steps.into_iter().chain(draining).enumerate() {
            now += Duration::from_millis(millis);
            if let Some(ticket) = ticket {
                scheduler.push(now, ticket, number);
                unfinished.insert(number, ticket);
            } else if !running.is_empty() {
                let (job, number) = running.remove(ending % running.len());
                scheduler.finish(now, job);
                prop_assert!(unfinished.remove(&number).is_some());
            }
            while running.len() < threads && let Some((job, number)) = scheduler.start(now) {
                let overtakes = unfinished.range(..number).any(|(_, earlier)| order_matters(earlier, &job.ticket));
                prop_assert!(!overtakes, "job {number} overtakes");
                running.push((job, number));
            }
            let background = running.iter().filter(|(job, _)| job.ticket.owner.class() != Class::Clients).count();
            prop_assert!(threads <= 2 || background < threads);
            prop_assert!(scheduler.is_empty() || !running.is_empty(), "jobs wait for an idle disk");
        }
        prop_assert!(unfinished.is_empty() && scheduler.ordered.is_empty());
    }
}
