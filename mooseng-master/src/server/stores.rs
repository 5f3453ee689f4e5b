//! The thread that opens, closes and moves the stores of cells, so that the loop does not wait for the disk.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use mooseng_env::{Clock, Threads};
use mooseng_meta::cells::CELLS_MAX;
use mooseng_types::CellId;

use super::inbox::StoreEvent;
use super::{Inbox, Server};
use crate::cache_enhanced::RowCache;
use crate::core::{Now, StoreEffect};
use crate::data_dir::{cells, take_out_of_service};
use crate::raft::Recovered;
use crate::raft::log::{Log, Work};
use crate::store::StorePlace;

/// The queue length. A cell has one item at a time, and removed cells may still be closing while new ones open.
const QUEUE_MAX: usize = 4 * CELLS_MAX;
/// The interval for retrying a step of closing a store, and for checking whether its readers have finished.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// The number of intervals for which closing waits for scans of the store.
const READER_WAITS_MAX: usize = 50;

/// The state of the thread.
pub(super) struct Stores {
    pub(super) place: StorePlace,
    pub(super) cache: RowCache,
    pub(super) log: Arc<Log>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) inbox: Arc<Inbox>,
}

impl Stores {
    /// Starts the thread. It exits when the sender is dropped and its work is done.
    pub(super) fn start(self, threads: &Threads) -> io::Result<SyncSender<(CellId, StoreEffect)>> {
        let (sender, effects) = sync_channel(QUEUE_MAX);
        threads.spawn("cell-stores", move || {
            for (cell, effect) in effects {
                let event = self.perform(cell, effect).unwrap_or_else(|error| {
                    tracing::error!(%cell, error = format!("{error:#}"), "failed to open or move the store of a cell; retrying");
                    StoreEvent::Failed
                });
                self.inbox.store_event(cell, event);
            }
        })?;
        Ok(sender)
    }

    fn perform(&self, cell: CellId, effect: StoreEffect) -> anyhow::Result<StoreEvent> {
        match effect {
            StoreEffect::Open => {
                let state = cells::create(&self.cache, &self.place, cell)?;
                let recovered = Recovered { hard_state: self.log.hard_state(cell), ..Recovered::default() };
                Ok(StoreEvent::Opened(Box::new((state, recovered))))
            }
            StoreEffect::Close { store, why, is_final } => {
                self.mark(cell, &why)?;
                // Scans that still read the store hold references to it.
                for _ in 0..READER_WAITS_MAX {
                    let has_readers = Arc::strong_count(&store) > 1;
                    if !has_readers {
                        break;
                    }
                    self.clock.sleep(RETRY_EVERY);
                }
                Ok(StoreEvent::Marked { is_final })
            }
            StoreEffect::Discard => {
                let aside = cells::discard(&self.place, cell)?;
                tracing::info!(%cell, aside = %aside.display(), "moved the store of a cell aside; it can be deleted");
                Ok(StoreEvent::Discarded)
            }
        }
    }

    /// Marks a store as out of service. On a full disk, this waits for space until the master stops.
    fn mark(&self, cell: CellId, why: &str) -> io::Result<()> {
        let mut is_logged = false;
        loop {
            let Err(error) = take_out_of_service(self.place.of(cell).dir(), why) else { return Ok(()) };
            if self.inbox.stopping() {
                return Err(error);
            }
            if !is_logged {
                is_logged = true;
                tracing::error!(%cell, %error, "failed to mark the store of a cell as out of service; retrying");
            }
            self.clock.sleep(RETRY_EVERY);
        }
    }
}

impl Server {
    /// Passes the results of the thread to the core.
    pub(super) fn take_store_events(&mut self, now: Now) {
        for (cell, event) in self.inbox.take_store_events() {
            match event {
                StoreEvent::Opened(opened) => {
                    self.incoming.remove(&cell);
                    let (state, recovered) = *opened;
                    self.core.store_opened(now, state, recovered);
                }
                StoreEvent::Marked { is_final } => {
                    // The store is out of service, so its cell's log is emptied next. A batch that was kept for the end
                    // of this turn is submitted first, so that it cannot be written after the reset.
                    if let Some((batch_cell, batch)) = self.unwritten.take() {
                        self.log.submit(batch_cell, Work::Append(batch));
                    }
                    let inbox = Arc::clone(&self.inbox);
                    let done = Box::new(move || inbox.store_event(cell, StoreEvent::Closed));
                    self.log.submit(cell, Work::Reset { is_final, done });
                }
                StoreEvent::Closed => self.core.store_closed(now, cell),
                StoreEvent::Discarded => self.core.store_discarded(cell),
                StoreEvent::Failed => self.core.store_failed(now, cell),
            }
        }
    }
}
