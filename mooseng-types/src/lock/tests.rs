//! Tests of the lock table against a model with one entry per byte, of the queue, and of deadlock detection.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::LockMode::{Exclusive, Shared};
use super::*;

/// The model's last byte stands for all bytes up to the end.
const BYTES: u64 = 12;
const NOW: Duration = Duration::from_secs(100);

fn owner(number: u64) -> LockOwner {
    LockOwner { session: SessionId::from_raw(number % 2), kind: LockKind::Posix, id: number }
}

fn whole(number: u64, mode: LockMode) -> Lock {
    Lock { owner: owner(number), mode, range: LockRange::ALL, pid: 0 }
}

fn any_lock() -> impl Strategy<Value = Lock> {
    let kind = prop::sample::select(vec![LockKind::Flock, LockKind::Posix, LockKind::OpenFile]);
    (0..3u64, kind, any::<bool>(), 0..BYTES, 0..BYTES).prop_map(|(number, kind, is_shared, a, b)| {
        let last = if a.max(b) == BYTES - 1 { u64::MAX } else { a.max(b) };
        let range = LockRange::new(a.min(b), last).filter(|_| kind != LockKind::Flock);
        let mode = if is_shared { Shared } else { Exclusive };
        Lock {
            owner: LockOwner { kind, ..owner(number) },
            mode,
            range: range.unwrap_or(LockRange::ALL),
            pid: 0,
        }
    })
}

fn bytes(range: LockRange) -> impl Iterator<Item = u64> {
    range.first()..=range.last().min(BYTES - 1)
}

#[derive(Default)]
struct Model(BTreeMap<(LockOwner, u64), LockMode>);

impl Model {
    fn blockers(&self, wanted: &Lock) -> Vec<LockOwner> {
        let is_flock = |owner: LockOwner| owner.kind == LockKind::Flock;
        let blocks = |&(&(owner, byte), &mode): &(&(LockOwner, u64), &LockMode)| {
            owner != wanted.owner
                && is_flock(owner) == is_flock(wanted.owner)
                && bytes(wanted.range).any(|wanted| wanted == byte)
                && (mode, wanted.mode) != (Shared, Shared)
        };
        let mut owners: Vec<_> = self.0.iter().filter(blocks).map(|((owner, _), _)| *owner).collect();
        owners.dedup();
        owners
    }

    /// Returns the longest runs of bytes with one owner and mode.
    fn locks(&self) -> Vec<Lock> {
        let mut locks: Vec<Lock> = Vec::new();
        for (&(owner, byte), &mode) in &self.0 {
            let last = if byte == BYTES - 1 { LockRange::END } else { byte };
            match locks.last_mut() {
                Some(run) if (run.owner, run.mode, run.range.last + 1) == (owner, mode, byte) => {
                    run.range.last = last;
                }
                _ => locks.push(Lock { owner, mode, range: LockRange { first: byte, last }, pid: 0 }),
            }
        }
        locks
    }
}

proptest! {
    #[test]
    fn table_matches_a_model_of_bytes(steps in prop::collection::vec((any_lock(), 0..10u8), 1..60)) {
        let (mut table, mut model) = (LockTable::default(), Model::default());
        for (lock, action) in steps {
            let Lock { owner, range, mode, .. } = lock;
            let blockers: Vec<_> = table.conflicts(&lock).map(|held| held.owner).collect();
            prop_assert_eq!(&blockers, &model.blockers(&lock));
            let before = table.len().cast_signed();
            if action == 0 {
                table.remove_session(owner.session);
                model.0.retain(|(other, _), _| other.session != owner.session);
            } else if action < 4 {
                let growth = table.growth(owner, range, None);
                table.unlock(owner, range);
                model.0.retain(|(other, byte), _| *other != owner || bytes(range).all(|it| it != *byte));
                prop_assert_eq!(table.len().cast_signed(), before + growth);
            } else if blockers.is_empty() {
                let growth = table.growth(owner, range, Some(mode));
                table.set(lock);
                model.0.extend(bytes(range).map(|byte| ((owner, byte), mode)));
                prop_assert_eq!(table.len().cast_signed(), before + growth);
            }
            prop_assert_eq!(table.iter().collect::<Vec<_>>(), model.locks());
            prop_assert_eq!(table.is_empty(), model.0.is_empty());
            prop_assert!(table.of_session(owner.session).eq(table.iter().filter(|it| it.owner.session == owner.session)));
        }
    }

    #[test]
    fn ready_waiters_can_all_be_granted_and_no_other(
        held in prop::collection::vec(any_lock(), 0..3),
        wanted in prop::collection::vec(any_lock(), 1..8),
    ) {
        let (table, mut queue) = (held.into_iter().collect::<LockTable>(), WaitQueue::default());
        for lock in wanted {
            queue.push(lock, NOW);
        }
        let ready = queue.ready(&table, NOW + YIELD);
        for waiter in queue.iter() {
            let is_free = table.conflict(&waiter.lock).is_none()
                && ready.iter().all(|other| !other.lock.conflicts_with(&waiter.lock));
            prop_assert_eq!(ready.contains(waiter), is_free);
        }
    }
}

#[test]
fn first_waiter_has_the_lock_reserved() {
    let (mut table, mut queue) = (LockTable::from_iter([whole(1, Exclusive)]), WaitQueue::default());
    let tickets = [3, 2].map(|number| (queue.push(whole(number, Exclusive), NOW), owner(number)));
    assert_eq!(queue.ready(&table, NOW), []);
    table.unlock(owner(1), LockRange::ALL);
    assert_eq!(tickets.map(|it| queue.is_ready(&table, it, NOW + 9 * YIELD)), [true, false]);
    assert_eq!(queue.obstacle(&table, &whole(1, Shared), NOW), Some(whole(3, Exclusive)));
    queue.remove(tickets[0].0, owner(3));
    assert!(queue.is_ready(&table, tickets[1], NOW));
}

#[test]
fn reader_yields_to_a_waiting_writer_for_a_while() {
    let (table, mut queue) = (LockTable::from_iter([whole(1, Shared)]), WaitQueue::default());
    queue.push(whole(2, Exclusive), NOW);
    let [reader, holder] = [3, 1].map(|number| (queue.push(whole(number, Shared), NOW), owner(number)));
    assert!(!queue.is_ready(&table, reader, NOW) && queue.is_ready(&table, reader, NOW + YIELD));
    assert!(queue.is_ready(&table, holder, NOW), "the writer waits for this owner");
    assert_eq!(queue.obstacle(&table, &whole(4, Shared), NOW), None, "as in Linux");
}

#[test]
fn only_a_cycle_of_processes_is_a_deadlock() {
    let check = |edges: &[(LockOwner, LockOwner)]| {
        is_deadlock(edges[0].0, |from| edges.iter().filter(|it| it.0 == from).map(|it| it.1).collect())
    };
    let ([a, b, c], file) = ([1, 2, 3].map(owner), LockOwner { kind: LockKind::OpenFile, ..owner(4) });
    assert!(check(&[(a, b), (b, c), (c, a)]));
    assert!(!check(&[(a, b), (b, c), (c, b)]), "the cycle does not include the caller");
    assert!(!check(&[(a, file), (file, a)]) && !check(&[(file, a), (a, file)]));
}
