//! A simulated operator who drains chunkservers and disks, starts maintenance, archives old content, and reverts these
//! decisions.

use mooseng_meta::{MetaState, ServerMode};
use mooseng_protocol::pb;
use mooseng_types::CellId;

use super::{CountedEvent, Event, Shape, World};
use crate::server::Server;

/// Maximum number of draining servers, so that enough others remain.
const DRAINING_MAX: usize = 2;

impl World {
    /// Changes the mode of one server, based on the masters' state, and schedules the next action.
    pub(super) fn drain(&mut self) {
        let again = self.rng.ms(500, 4000);
        self.after(again, Event::Drain);
        if self.time >= self.faults_until {
            return;
        }
        if self.shape == Shape::Disks {
            match self.rng.below(10) {
                0..=2 => return self.drain_disk(),
                3..=5 => return self.change_class(),
                _ => {}
            }
        }
        if self.shape.is_encoded() && self.rng.chance(600) {
            return self.change_code();
        }
        let rows = self.state_of(CellId::ROOT).map(MetaState::servers).unwrap_or_default();
        if rows.len() < self.shape.servers() as usize {
            return;
        }
        let draining: Vec<_> = rows.iter().filter(|row| row.mode == ServerMode::Draining).collect();
        let others: Vec<_> = rows.iter().filter(|row| row.mode == ServerMode::Normal).collect();
        let ends = draining.len() == DRAINING_MAX || (!draining.is_empty() && self.rng.chance(400));
        let from = if ends { &draining } else { &others };
        let at = usize::try_from(self.rng.below(from.len().max(1) as u64)).unwrap_or(0);
        let Some(row) = from.get(at) else { return };
        let (server, number) = (row.server, row.server.raw());
        let (mode, maintenance_s) = match () {
            () if ends => (pb::ServerMode::Normal, 0),
            () if self.rng.chance(250) => (pb::ServerMode::Maintenance, 1 + self.rng.below(4)),
            () => (pb::ServerMode::Draining, 0),
        };
        self.note(format!("the operator sets {server} to {mode:?}"));
        self.counter.counts.add(CountedEvent::Drain, u64::from(mode == pb::ServerMode::Draining));
        let (mode, force) = (mode.into(), true);
        let request = pb::SetServerModeRequest { server: number, mode, maintenance_s, force, dry_run: false };
        self.admin(&request);
    }

    fn drain_disk(&mut self) {
        let index = u32::try_from(self.rng.below(self.shape.servers().into())).unwrap_or(0);
        let Some(drains) = self.servers.get_mut(&index).and_then(Server::drain_disk) else { return };
        self.counter.counts.add(CountedEvent::DiskDrain, u64::from(drains));
        self.note(format!(
            "the second disk of server {index} is {}",
            if drains { "drained" } else { "in use" }
        ));
    }

    /// Changes the default class to encode briefly idle content with a random code, or to stop encoding.
    fn change_code(&mut self) {
        let copies =
            self.state_of(CellId::ROOT).and_then(MetaState::settings).map(|settings| settings.copies);
        let Some(copies) = copies else { return };
        let goals: &[&str] =
            if self.shape == Shape::Pairs { &["@2+2"] } else { &["@2+1", "@3+2", "@2+1", "@3+1", ""] };
        let goal = goals[usize::try_from(self.rng.below(goals.len() as u64)).unwrap_or(0)];
        let keep = if goal.is_empty() { copies.to_string() } else { goal.to_owned() };
        self.set_goal(&keep);
    }

    /// Sets the goal of the default class, and has idle content converted after a second.
    pub(super) fn set_goal(&mut self, keep: &str) {
        let keep = keep.to_owned();
        let class = pb::StorageClass { name: "default".into(), keep, ..Default::default() };
        self.note(format!("the operator changes the class to {class:?}"));
        let change = "default".into();
        self.admin(&pb::PutClassRequest { change, class: Some(class), force: true, ..Default::default() });
        let soon = pb::ChangeSettingRequest { name: "parts_delay".into(), value: Some("1s".into()) };
        self.admin(&soon);
    }

    /// Changes the default class to give idle content one more copy, or reverts that.
    fn change_class(&mut self) {
        let copies =
            self.state_of(CellId::ROOT).and_then(MetaState::settings).map(|settings| settings.copies);
        let Some(copies) = copies else { return };
        let archives = self.rng.chance(600);
        let class = pb::StorageClass {
            name: "default".into(),
            keep: copies.to_string(),
            archive: if archives { (copies + 1).to_string() } else { String::new() },
            archive_delay_s: 1 + u32::try_from(self.rng.below(4)).unwrap_or(0),
            ..Default::default()
        };
        self.counter.counts.add(CountedEvent::Archive, u64::from(archives));
        self.note(format!("the operator changes the class to {class:?}"));
        let change = "default".into();
        self.admin(&pb::PutClassRequest { change, class: Some(class), force: true, ..Default::default() });
    }
}
