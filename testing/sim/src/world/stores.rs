//! The disk work with which a master starts and stops its replica of a cell. A crash may interrupt any step.

use mooseng_master::core::StoreEffect;
use mooseng_master::raft::Recovered;
use mooseng_types::CellId;

use super::{Event, World};
use crate::rows::Rows;

impl World {
    /// Schedules the work.
    pub(super) fn begin_store_effect(&mut self, master: u64, cell: CellId, effect: StoreEffect) {
        let Some(incarnation) = self.masters.get(&master).map(|it| it.incarnation) else { return };
        let delay = self.rng.ms(1, 100);
        self.after(delay, Event::Store { master, incarnation, cell, effect });
    }

    /// Does the work, and reports its end to the core.
    pub(super) fn store_effect(&mut self, id: u64, incarnation: u64, cell: CellId, effect: StoreEffect) {
        let Some(master) = self.masters.get_mut(&id).filter(|it| it.incarnation == incarnation) else {
            return;
        };
        let Some(running) = master.running.as_mut() else { return };
        match effect {
            StoreEffect::Open | StoreEffect::Discard if master.disk.is_full() => {
                self.with_core(id, |core, now| core.store_failed(now, cell));
            }
            StoreEffect::Open => {
                let recovered = Recovered { hard_state: running.hard_state(cell), ..Recovered::default() };
                let rows = Rows::new(cell);
                let (Ok(state), None) = (rows.open(), master.rows.insert(cell, rows)) else {
                    return self.report_violation(format!("master {id} opens a second store of {cell}"));
                };
                self.invariants.entry(cell).or_default().applied.restarted(id);
                self.note(format!("master {id} starts a replica of {cell}"));
                self.with_core(id, |core, now| core.store_opened(now, state, recovered));
            }
            StoreEffect::Close { why, is_final, .. } => {
                master.closed.insert(cell);
                running.reset_log(cell, is_final);
                self.note(format!("master {id} closes its replica of {cell}: {why}"));
                self.with_core(id, |_, _| {});
            }
            StoreEffect::Discard => {
                master.rows.remove(&cell);
                master.closed.remove(&cell);
                self.note(format!("master {id} discards its replica of {cell}"));
                self.with_core(id, |core, _| core.store_discarded(cell));
            }
        }
    }
}
