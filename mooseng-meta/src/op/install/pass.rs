//! Runs the passes of a round within the budget of one command.
//!
//! A *pass* visits a range of rows in key order. `round.resume` holds its position between commands.

use bytes::Bytes;
use mooseng_types::{CellId, FsError};

use crate::mirror::{InboundRound, Pass};
use crate::tables::Tables;

/// Maximum rows read ahead. A row may hold a record of 112 KiB.
const READ_AHEAD_MAX: usize = 64;

/// Whether a pass is complete.
pub(super) type Progress = Result<bool, FsError>;

/// One command's work on a round. The caller stores `round`.
pub(super) struct Run<'a> {
    pub(super) tables: &'a mut Tables,
    pub(super) source: CellId,
    pub(super) round: InboundRound,
    /// The rows that the command may still handle.
    pub(super) budget: usize,
}

impl Run<'_> {
    pub(super) fn spend(&mut self, rows: usize) {
        self.budget = self.budget.saturating_sub(rows);
    }

    /// Runs passes until the round has reached `end` or a pass is out of budget. `work` continues the current pass, and
    /// returns whether it is complete.
    pub(super) fn advance(
        &mut self,
        end: Pass,
        mut work: impl FnMut(&mut Self) -> Progress,
    ) -> Result<(), FsError> {
        while self.round.pass != end && work(self)? {
            self.round.pass = Pass::ALL.get(self.round.pass as usize + 1).copied().unwrap_or(end);
            self.round.resume = Bytes::new();
        }
        Ok(())
    }

    /// Continues a pass over the rows with this prefix. They are read ahead, so `visit` must not change those that
    /// follow the visited one.
    pub(super) fn each(
        &mut self,
        prefix: &[u8],
        mut visit: impl FnMut(&mut Self, &[u8], &[u8]) -> Result<(), FsError>,
    ) -> Progress {
        loop {
            let limit = self.budget.clamp(1, READ_AHEAD_MAX);
            let copy = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
            let rows = self.tables.rows.collect(prefix, &self.round.resume, limit, copy);
            if rows.is_empty() {
                return Ok(true);
            }
            for (mut key, value) in rows {
                if self.budget == 0 {
                    return Ok(false);
                }
                self.spend(1);
                visit(self, &key, &value)?;
                // Appending a zero byte gives the next possible key.
                key.push(0);
                self.round.resume = key.into();
            }
        }
    }
}
