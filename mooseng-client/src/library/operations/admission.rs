//! What the role of a client's cell means for its operations: refused or held changes, and the age of a mirror.

pub(super) mod export;

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_types::{CellId, FsError, InodeId};

use self::export::{Confined, root_in};
use super::Resources;
use super::services::Services;
use crate::common::config::ClientConfig;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::pure::cell_map::roles::Access;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::workers::Workers;
use crate::runtime::write_gate::Admitted;
use crate::{ClientError, Result};

/// How often a waiting call asks a mirror to catch up.
const PROMPT_INTERVAL: Duration = Duration::from_secs(1);

/// Decides whether a change may be made, and whether it may be buffered.
#[derive(Debug)]
pub(crate) struct Admission {
    confined: Option<Confined>,
    /// The directory that callers mean by [`InodeId::ROOT`].
    root: InodeId,
    /// Whether the mount is exported again over NFS, whose clients never repeat a change that was confirmed.
    is_reexported: bool,
    config: Arc<ClientConfig>,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    cleaners: Arc<Workers>,
}

impl Admission {
    pub(super) fn new(shared: &Resources, services: &Services) -> Arc<Self> {
        Arc::new(Self {
            confined: Confined::of(shared),
            root: shared
                .export
                .get()
                .map_or(InodeId::ROOT, |export| root_in(&export.export(), services.masters.cell().id)),
            is_reexported: shared.options.reexport,
            config: Arc::clone(&services.config),
            clock: Arc::clone(&services.clock),
            masters: Arc::clone(&services.masters),
            meta_cache: Arc::clone(&services.meta_cache),
            cleaners: Arc::clone(&services.queues.cleaners),
        })
    }

    /// Admits a change, which lasts until the result is dropped. Fails if the client or its cell is read-only, and waits
    /// while the primary is being switched.
    pub(crate) fn writable(&self) -> Result<Admitted<'_>> {
        self.masters.failure().check()?;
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
            // `None` means that changes are still held, after a short wait.
            if let Some(admitted) = admitted? {
                return Ok(admitted);
            }
            let since = *held_since.get_or_insert_with(|| self.clock.monotonic());
            self.keep_waiting(since, "change", "the primary is being switched, or the member removed")?;
        }
    }

    /// Like `writable`, but leaves the decision to a mirror's leader, which permits removals in `lost+found`.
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

    /// Fails if a wait that began at `since` must end, for example after an interrupt or at the time limit.
    fn keep_waiting(&self, since: Duration, what: &'static str, why: &str) -> Result<()> {
        self.masters.check_wait()?;
        self.masters.cell().check()?;
        let waited = self.clock.monotonic().saturating_sub(since);
        if waited < self.masters.time_limit() {
            return Ok(());
        }
        Err(ClientError::GaveUp { what, after_ms: waited.as_millis() as u64, last: why.to_owned() })
    }

    /// Waits until the cell has every change that is older than `bound` now. Only a mirror can lack one.
    pub(crate) fn await_recovery_point(&self, bound: Duration) -> Result<()> {
        let cell = self.masters.cell();
        let since = self.clock.monotonic();
        let mut prompt_at = since;
        while cell.is_behind(since, bound) {
            self.keep_waiting(since, "read", "the mirror is older than max_staleness_ms")?;
            if self.clock.monotonic() >= prompt_at {
                prompt_at = self.clock.monotonic() + PROMPT_INTERVAL;
                // A round copies the primary's changes to the mirror. A failed prompt is ignored, because the next
                // round then only comes later.
                drop(interrupt::within(PROMPT_INTERVAL, || self.masters.admin().prompt_round()));
            }
            self.clock.sleep(POLL_INTERVAL / 2);
            cell.refresh();
        }
        Ok(())
    }

    /// Whether the cell accepts changes at present.
    pub(super) fn is_primary(&self) -> bool {
        self.masters.cell().id == CellId::ROOT || self.masters.cell().gate.access() == Access::Writable
    }
}
