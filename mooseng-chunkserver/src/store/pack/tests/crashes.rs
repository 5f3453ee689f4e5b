//! Kills, power cuts, failed syncs and full disks at every step, checked against a model.

use super::*;

#[derive(Clone, Debug)]
enum Change {
    Append(Vec<NewCopy>),
    Delete(Vec<ChunkId>),
    Compact,
}

/// A disk with the copies that it must have.
struct World {
    disk: TestDisk,
    packs: Packs,
    model: Contents,
    /// The model if the interrupted change has taken effect. Each chunk may follow either.
    intended: Contents,
    random: Random,
}

impl World {
    fn new(seed: u64) -> Self {
        let disk = TestDisk::new();
        Self {
            packs: disk.load(),
            disk,
            model: Contents::new(),
            intended: Contents::new(),
            random: Random(seed),
        }
    }

    fn apply(&mut self, change: &Change) -> io::Result<()> {
        match change {
            Change::Append(copies) => {
                self.intended.extend(expected(copies));
                self.packs.append(copies.clone())?;
            }
            Change::Delete(chunks) => {
                self.intended.retain(|chunk, _| !chunks.contains(&id(*chunk)));
                self.packs.delete(chunks)?;
            }
            Change::Compact => assert_eq!(compact_fully(&self.packs)?, []),
        }
        self.model.clone_from(&self.intended);
        Ok(())
    }

    /// Loses all unsynced sectors, none, a few or half.
    fn cut_power(&mut self) {
        let percent = [0, 100, 90, 50][self.random.below(4) as usize];
        self.disk.memory.power_cut(|| self.random.below(100) < percent);
    }

    /// Starts a new process, after some that crash during their recovery.
    fn restart(&mut self) {
        while self.random.below(3) == 0 {
            self.disk.memory.kill_after(self.random.below(8) as i64);
            drop(self.disk.try_load());
            if self.random.below(2) == 0 {
                self.cut_power();
            }
        }
        self.disk.memory.kill_after(i64::MAX);
        self.packs = self.disk.load();
        self.check();
    }

    /// Compares the copies with the model. What is visible now must stay so.
    fn check(&mut self) {
        let found = contents(&self.packs);
        for chunk in found.keys().chain(self.model.keys()).chain(self.intended.keys()) {
            let allowed = [self.model.get(chunk), self.intended.get(chunk)];
            let version = found.get(chunk).map(|(version, _)| version);
            assert!(allowed.contains(&found.get(chunk)), "chunk {chunk} has version {version:?}");
        }
        assert_eq!(self.packs.totals().bytes, self.disk.used());
        self.model.clone_from(&found);
        self.intended = found;
    }

    fn random_change(&mut self, version: u32) -> Change {
        let first = self.random.below(40);
        let chunks = (first..first + 1 + self.random.below(12)).step_by(1 + self.random.below(2) as usize);
        match self.random.below(5) {
            0 => Change::Compact,
            1 | 2 => Change::Delete(ids(chunks)),
            _ => Change::Append(
                chunks.map(|chunk| copy(chunk, version, self.random.below(7000) as usize)).collect(),
            ),
        }
    }
}

#[test]
fn crash_at_every_step_keeps_acknowledged_changes() {
    let script = [
        Change::Append(copies(0..6, 5000)),
        Change::Append(copies(6..16, 5000)),
        Change::Delete(ids([1, 2, 4, 7, 8, 12, 14])),
        Change::Append(vec![copy(3, 2, 700), copy(13, 2, 700)]),
        Change::Compact,
        Change::Delete(ids(0..16)),
    ];
    for steps in 0.. {
        for seed in 0..12 {
            let mut world = World::new(steps << 8 | seed);
            world.disk.memory.kill_after(steps as i64);
            if script.iter().all(|change| world.apply(change).is_ok()) {
                assert!(steps > 40 && world.packs.totals().compacted_bytes > 0, "{steps} steps");
                return;
            }
            if seed % 3 != 0 {
                world.cut_power();
            }
            world.restart();
            // An older record of a moved or replaced copy must not outlive the copy.
            let change =
                if seed % 2 == 0 { Change::Delete(ids((0..16).step_by(3))) } else { Change::Delete(vec![]) };
            world.apply(&change).unwrap();
            world.cut_power();
            world.restart();
        }
    }
}

#[test]
fn random_changes_and_faults_match_the_model() {
    for seed in 0..100 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for version in 1..60 {
            let change = world.random_change(version);
            let memory = world.disk.memory.clone();
            match world.random.below(8) {
                fault @ 0..=2 => {
                    memory.kill_after(world.random.below(12) as i64);
                    drop(world.apply(&change));
                    if fault != 0 {
                        world.cut_power();
                    }
                    world.restart();
                }
                3 => {
                    memory.fail_syncs(true);
                    drop(world.apply(&change));
                    memory.fail_syncs(false);
                    memory.fail_writebacks(|| world.random.below(4) != 0);
                    world.restart();
                }
                4 => {
                    memory.set_capacity(world.disk.used() + world.random.below(30_000));
                    if let Err(error) = world.apply(&change) {
                        assert!(
                            error.kind() == io::ErrorKind::StorageFull
                                && !matches!(change, Change::Delete(_))
                        );
                    }
                    world.check();
                    memory.set_capacity(1 << 34);
                }
                _ => world.apply(&change).unwrap(),
            }
        }
        world.cut_power();
        world.restart();
    }
}
