//! What the role of a client's cell means for its operations: refused or held changes, the flush before a switch, and the
//! age of a mirror.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{CellId, FsError};

use super::Client;
use crate::cell_map::roles::Access;
use crate::interrupt::{self, POLL_INTERVAL};
use crate::runtime::write_gate::{Admitted, Flushed};
use crate::{ClientError, Result};

/// How often a waiting call asks a mirror to catch up.
const PROMPT_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    /// Admits a change, which lasts until the result is dropped. Fails if the client or its cell is read-only, and waits
    /// while the primary is being switched.
    pub(crate) fn writable(&self) -> Result<Admitted<'_>> {
        let cell = self.masters.cell();
        if self.is_read_only() {
            return Err(FsError::ReadOnly.into());
        }
        if cell.id == CellId::ROOT {
            return Ok(Admitted::default());
        }
        let mut held_since = None;
        loop {
            // The cell may have been promoted since the map was read.
            let admitted = cell.gate.admit().or_else(|_| {
                cell.refresh();
                cell.gate.admit()
            });
            if let Some(admitted) = admitted? {
                return Ok(admitted);
            }
            let since = *held_since.get_or_insert_with(|| self.clock.monotonic());
            self.keep_waiting(since, "change", "the primary is being switched, or the member removed")?;
        }
    }

    /// Like [`Client::writable`], but leaves the decision to a mirror's leader, which permits removals in `lost+found`.
    /// It then returns `None`, and the removal must not be queued: a former primary's delegations outlast its role.
    pub(super) fn removable(&self) -> Result<Option<Admitted<'_>>> {
        match self.writable() {
            Err(error) if error.is(FsError::ReadOnly) && !self.is_read_only() => Ok(None),
            admitted => admitted.map(Some),
        }
    }

    /// Waits for the outcome of a switch of this cell, as long as the caller depends on it.
    pub(crate) fn await_switch(&self, depends: impl Fn() -> bool) -> Result<()> {
        let mut held_since = None;
        while self.masters.cell().gate.is_held() && depends() {
            let since = *held_since.get_or_insert_with(|| self.clock.monotonic());
            self.keep_waiting(since, "change", "the program holds a lock in a cell that is being switched")?;
            mooseng_env::waits::begin();
            self.clock.sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn keep_waiting(&self, since: Duration, what: &'static str, why: &str) -> Result<()> {
        interrupt::check()?;
        self.masters.cell().check()?;
        let waited = self.clock.monotonic().saturating_sub(since);
        if waited < self.time_limit() {
            return Ok(());
        }
        Err(ClientError::GaveUp { what, after_ms: waited.as_millis() as u64, last: why.to_owned() })
    }

    /// Waits until the cell has every change that is older than `bound` now. Only a mirror can lack one.
    pub(crate) fn await_recovery_point(&self, bound: Duration) -> Result<()> {
        let (cell, since) = (self.masters.cell(), self.clock.monotonic());
        let mut prompt_at = since;
        while cell.is_behind(since, bound) {
            self.keep_waiting(since, "read", "the mirror is older than max_staleness_ms")?;
            if self.clock.monotonic() >= prompt_at {
                prompt_at = self.clock.monotonic() + PROMPT_INTERVAL;
                // Without a prompt the next round only comes later.
                drop(interrupt::within(PROMPT_INTERVAL, || self.masters.prompt_round()));
            }
            self.clock.sleep(POLL_INTERVAL / 2);
            cell.refresh();
        }
        Ok(())
    }

    /// Saves everything before the cell becomes a mirror, and has the outcome acknowledged. `write_back_pages` runs while
    /// changes are still admitted, because the kernel may lock a page for a held write.
    pub(crate) fn flush_for_switch(self: &Arc<Self>, attempt: u64, write_back_pages: impl FnOnce()) {
        let gate = &self.masters.cell().gate;
        tracing::info!(
            cell = self.cell().raw(),
            "the cell is about to stop accepting changes; flushing and holding changes"
        );
        write_back_pages();
        let Ok(Some(alone)) = gate.drain(attempt) else { return gate.end_flush(None) };
        let saved = self.save_all().inspect_err(|error| {
            tracing::error!(cell = self.cell().raw(), %error, "failed to flush before the switch");
        });
        self.save_rescued();
        drop(alone);
        gate.end_flush(Some(Flushed { attempt, error: saved.err().map(|error| error.to_string()) }));
    }

    /// Whether the cell accepts changes at present.
    pub(super) fn is_primary(&self) -> bool {
        self.cell() == CellId::ROOT || self.masters.cell().gate.access() == Access::Writable
    }
}
