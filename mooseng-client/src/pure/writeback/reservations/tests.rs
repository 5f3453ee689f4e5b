//! Tests of the reservation pool.

use std::collections::BTreeSet;

use super::*;

const CLASS: ClassId = ClassId::from_raw(1);
const SECOND: Duration = Duration::from_secs(1);
const SIZE: usize = 20 << 10;

/// A pool, and masters that reserve on the given servers.
#[derive(Default)]
struct World {
    pool: Reservations,
    now: Duration,
    reserved: u64,
    returned: Vec<(u64, u32)>,
}

impl World {
    fn reservation(&mut self, class: ClassId, servers: [u32; 2]) -> Reservation {
        self.reserved += 1;
        let place = |id| Placement { server: ServerId::from_raw(id), address: format!("s{id}") };
        Reservation {
            class,
            first: ChunkId::from_raw(1000 * self.reserved),
            count: RESERVED_CHUNKS_MAX,
            version: ChunkVersion::from_raw(1),
            servers: servers.map(place).into(),
            token: Bytes::new(),
        }
    }

    /// Answers the request that is due, if any.
    fn serve(&mut self, servers: [u32; 2]) -> bool {
        let Some(request) = self.pool.begin_request(self.now) else { return false };
        assert_eq!(self.pool.begin_request(self.now), None, "one request at a time");
        self.returned.extend(request.returned.iter().map(|(first, used)| (first.raw(), *used)));
        let granted = request.class.map(|class| self.reservation(class, servers));
        self.pool.end_request(request, ReserveOutcome::Applied(granted), self.now);
        true
    }

    fn take(&mut self, bytes: usize) -> Option<Slot> {
        self.pool.take(CLASS, bytes, self.now)
    }

    fn started() -> Self {
        let mut world = Self::default();
        assert!(!world.serve([1, 2]), "an idle client reserves nothing");
        assert!(world.take(SIZE).is_none() && world.serve([1, 2]));
        world
    }
}

fn silent(server: u32) -> Fault {
    Fault { server: Some(ServerId::from_raw(server)), cause: ChunkCause::Silent }
}

#[test]
fn ids_are_unique_and_refilled_before_they_run_out() {
    let (mut world, mut seen) = (World::started(), BTreeSet::new());
    for _ in 0..1000 {
        let slot = world.take(SIZE).unwrap();
        assert!(seen.insert(slot.chunk));
        world.pool.done(slot);
        world.serve([1, 2]);
    }
    assert_eq!(world.reserved, 5);
    assert_eq!(world.returned, [(1000, 256), (2000, 256), (3000, 256)]);
}

#[test]
fn idle_reservation_is_returned_only_after_its_commits() {
    let mut world = World::started();
    let slot = world.take(SIZE).unwrap();
    world.now += 2 * LIFETIME;
    assert!(!world.serve([1, 2]));
    world.pool.done(slot);
    assert!(world.serve([1, 2]) && !world.serve([1, 2]));
    assert_eq!((world.reserved, world.returned), (1, vec![(1000, 1)]));
}

#[test]
fn reservation_is_replaced_by_age_and_by_volume() {
    let mut world = World::started();
    let mut firsts = Vec::new();
    for _ in 0..70 {
        firsts.push(world.take(SIZE).unwrap().reservation.first.raw());
        world.now += SECOND;
        world.serve([1, 2]);
    }
    assert_eq!((firsts[59], firsts[60]), (1000, 2000));
    let mut world = World::started();
    assert_eq!(std::iter::from_fn(|| world.take(PACKED_BYTES_MAX)).count(), BYTES_MAX / PACKED_BYTES_MAX);
}

#[test]
fn failed_server_is_avoided_and_pauses_the_class_if_it_cannot_be() {
    let mut world = World::started();
    let slot = world.take(SIZE).unwrap();
    // Parallel writes fail together.
    (0..2).for_each(|_| world.pool.failed(&slot.reservation, silent(2), world.now));
    assert!(world.take(SIZE).is_none() && !world.pool.is_paused(CLASS, world.now));
    let request = world.pool.begin_request(world.now).unwrap();
    assert_eq!(request.failed, [ServerId::from_raw(2)]);
    let again = world.reservation(CLASS, [1, 2]);
    world.pool.end_request(request, ReserveOutcome::Applied(Some(again.clone())), world.now);
    world.pool.failed(&again, silent(2), world.now);
    assert!(world.pool.is_paused(CLASS, world.now) && !world.serve([1, 2]));
    world.now += PAUSE;
    assert!(world.serve([1, 3]) && world.take(SIZE).is_some());
}

#[test]
fn failed_request_keeps_what_it_would_have_returned() {
    let mut world = World::started();
    let slot = world.take(SIZE).unwrap();
    world.pool.retire(&slot.reservation);
    world.pool.done(slot);
    let request = world.pool.begin_request(world.now).unwrap();
    world.pool.end_request(request, ReserveOutcome::Failed, world.now);
    assert!(world.pool.is_paused(CLASS, world.now) && !world.serve([1, 2]));
    world.now += PAUSE;
    assert!(world.serve([1, 2]));
    assert_eq!((world.reserved, world.returned), (1, vec![(1000, 1)]));
}

#[test]
fn reservations_of_an_ended_session_are_not_used() {
    let mut world = World::started();
    let slots: Vec<_> = (0..200).filter_map(|_| world.take(SIZE)).collect();
    let request = world.pool.begin_request(world.now).unwrap();
    world.pool.follow_session(1);
    let late = world.reservation(CLASS, [1, 2]);
    world.pool.end_request(request, ReserveOutcome::Applied(Some(late)), world.now);
    slots.into_iter().for_each(|slot| world.pool.done(slot));
    assert!(world.take(SIZE).is_none() && world.serve([1, 2]));
    assert_eq!(world.returned, [(2000, 0)]);
}

#[test]
fn classes_do_not_share_ids() {
    let (mut world, other) = (World::started(), ClassId::from_raw(2));
    assert!(world.pool.take(other, SIZE, world.now).is_none() && world.serve([3, 4]));
    assert_eq!(world.pool.take(other, SIZE, world.now).unwrap().reservation.class, other);
    assert_eq!(world.take(SIZE).unwrap().reservation.class, CLASS);
}

#[test]
fn write_holds_one_reservation_and_a_bounded_payload() {
    let mut world = World::started();
    let mut slots: Vec<_> = (0..3).filter_map(|_| world.take(SIZE)).collect();
    world.pool.retire(&slots[0].reservation);
    world.serve([1, 2]);
    slots.extend(world.take(SIZE));
    let lengths = [PACKED_BYTES_MAX - SIZE, SIZE, SIZE, SIZE];
    assert_eq!(packed_writes(slots.iter().zip(lengths)), [0..2, 2..3, 3..4]);
}
