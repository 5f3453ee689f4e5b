//! Watches the recovery point of a cell, as `mooseng mirror status` does in the cell's region.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use mooseng_protocol::health::Completeness;
use mooseng_protocol::pb;
use mooseng_types::CellId;

use crate::invariants::UnreadableChunks;
use crate::net::{NodeAddr, REGIONS};
use crate::task::{Port, Task};
use crate::world::World;

const POLL_EVERY: Duration = Duration::from_millis(300);

/// A recovery point that is reported without any reservation.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecoveryPoint {
    /// The source's snapshot.
    pub(super) snapshot: u64,
    /// The cell has all changes up to this time.
    pub(super) time: Duration,
    reported: Duration,
}

/// The last answer about a cell.
pub(super) type Answer = Rc<Cell<Option<RecoveryPoint>>>;

/// A client that polls the cell map.
pub(super) struct Status {
    pub(super) cell: CellId,
    pub(super) answer: Answer,
    pub(super) task: u64,
    unreadable: UnreadableChunks,
}

impl Status {
    pub(super) fn watch(world: &mut World, (cell, region): (CellId, usize)) -> Self {
        let master =
            world.masters.keys().copied().find(|it| world.region_of(NodeAddr::Master(*it)) == region);
        let answer = Answer::default();
        let task = world.spawn(NodeAddr::Client((4 * REGIONS + region) as u64), CellId::ROOT, |port| {
            Task::new(port.clone(), poll(port, master.unwrap_or(1), cell, Rc::clone(&answer)))
        });
        Self { cell, answer, task, unreadable: UnreadableChunks::default() }
    }

    /// Returns a violation if the disks contradict the last answer.
    pub(super) fn check(&mut self, world: &World) -> Option<String> {
        self.unreadable.observe(world.state_of(self.cell)?, &world.copies_on_disk(), world.time);
        self.unreadable.check(self.answer.get()?.reported)
    }
}

async fn poll(port: Port, master: u64, cell: CellId, answer: Answer) {
    loop {
        let asked = port.now();
        let map = port.call_master(master, &pb::ListCellsRequest::default(), POLL_EVERY).await;
        if map.is_err() {
            port.hang_up(master);
        }
        answer.set(map.ok().and_then(|map| recovery_point(&map, cell, asked)));
        port.sleep(POLL_EVERY).await;
    }
}

fn recovery_point(map: &pb::CellMap, cell: CellId, reported: Duration) -> Option<RecoveryPoint> {
    let info = map.cells.iter().find(|it| it.cell == u32::from(cell.raw()))?;
    let source = info.report.as_ref()?.sources.first()?;
    let age = Duration::from_millis(source.recovery_point_age_ms? + info.report_age_ms?);
    let point = RecoveryPoint { snapshot: source.snapshot, time: reported.saturating_sub(age), reported };
    Completeness::of(info).is_complete().then_some(point)
}
