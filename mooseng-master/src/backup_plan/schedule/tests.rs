//! Tests of the schedule, second by second.

use super::*;

struct World {
    schedule: Schedule,
    at: Situation,
    newest: Option<Newest>,
    is_full: bool,
}

impl World {
    fn new() -> Self {
        let at = Situation {
            now: Duration::ZERO,
            wall: TimeNs::from_raw(0),
            policy: BackupPolicy::default(),
            epoch: 1,
            is_suspended: false,
            servers: 5,
            servers_hash: 1,
        };
        Self { schedule: Schedule::default(), at, newest: None, is_full: false }
    }

    /// Returns the minutes at which backups began.
    fn run_until(&mut self, minute: u64) -> Vec<u64> {
        let mut begun = Vec::new();
        while self.at.now.as_secs() < minute * 60 {
            self.at.now += Duration::from_secs(1);
            self.at.wall = self.at.wall.plus_ms(1000);
            let Some(task) = self.schedule.begin(&self.at) else { continue };
            let created = (task == Task::Create).then(|| {
                begun.push(self.at.now.as_secs() / 60);
                if self.is_full {
                    return Err("full".to_owned());
                }
                let copies = self.at.servers.min(3);
                self.newest = Some(Newest { created: self.at.wall, epoch: self.at.epoch, copies });
                Ok(NewBackup::default())
            });
            self.schedule.finish(self.at.now, self.newest, created.as_ref());
        }
        begun
    }

    fn problem(&self) -> String {
        self.schedule.summary(&self.at).unwrap().problem
    }
}

#[test]
fn backups_keep_their_pace_across_leaders_and_with_few_servers() {
    let mut world = World::new();
    world.at.servers = 1;
    assert_eq!(world.run_until(100), [5, 65]);
    world.schedule = Schedule::default();
    assert_eq!((world.run_until(200), world.problem()), (vec![125, 185], String::new()));
}

#[test]
fn failures_back_off_and_are_reported_after_two_intervals() {
    let mut world = World::new();
    world.run_until(10);
    world.is_full = true;
    assert_eq!((world.run_until(124), world.problem()), (vec![65, 66, 68, 72, 80, 96], String::new()));
    assert_eq!(world.run_until(250), [128, 188, 248]);
    assert_eq!(world.problem(), "the newest metadata backup is older than 2h: full");
    world.is_full = false;
    assert_eq!((world.run_until(310), world.problem()), (vec![308], String::new()));
}

#[test]
fn lost_copy_causes_a_new_backup() {
    let mut world = World::new();
    world.run_until(10);
    world.newest.as_mut().unwrap().copies = 2;
    world.at.servers_hash = 2;
    assert_eq!(world.run_until(30), [11]);
}

#[test]
fn restored_cluster_backs_up_once_it_is_confirmed() {
    let mut world = World::new();
    world.run_until(10);
    (world.at.epoch, world.at.is_suspended) = (2, true);
    assert!(world.run_until(20).is_empty());
    world.at.is_suspended = false;
    assert_eq!(world.run_until(30), [20]);
}

#[test]
fn request_gets_a_backup_that_begins_after_it() {
    let mut world = World::new();
    world.at.policy.is_scheduled = false;
    assert!(world.run_until(100).is_empty() && world.schedule.request(1).is_none());
    assert_eq!(world.schedule.begin(&world.at), Some(Task::Create));
    assert!(world.schedule.request(2).is_none());
    world.schedule.finish(world.at.now, None, Some(&Err("first".into())));
    assert!(world.schedule.request(1).unwrap().is_err() && world.schedule.request(2).is_none());
    assert_eq!(world.run_until(200), [100]);
    assert!(world.schedule.request(2).unwrap().is_ok());
}

#[test]
fn backup_without_its_snapshot_is_reported_until_the_next() {
    let mut world = World::new();
    world.at.policy.snapshots = 1;
    world.run_until(10);
    let backup = NewBackup { warning: format!("cell 0 {NO_SNAPSHOT}"), ..Default::default() };
    world.schedule.finish(world.at.now, world.newest, Some(&Ok(backup)));
    assert!(world.problem().contains("does not keep its files"));
    world.run_until(70);
    assert_eq!(world.problem(), "");
}
