//! Passes the roles in the cell map on to the clients, and starts their flush before a switch.
//!
//! A cell's *role* is that of the primary at its junction, or of a mirror. A *switch* moves the primary's role to
//! another cell. Each client learns its cell's role through its `CellLink`.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_types::CellId;

use super::Namespace;
use crate::common::interrupt;
use crate::pure::cell_map::CellMap;
use crate::pure::cell_map::roles::millis;
use crate::pure::locks::CellRole;
use crate::runtime::cell_link::CellLink;

/// How long a reading of the map serves refused or waiting calls, in milliseconds.
const REFRESH_INTERVAL_MS: i64 = 100;
/// The longest time that such a reading delays a call.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(300);

/// Has the kernel write back its dirty pages of a cell, and waits for them.
pub(crate) type PageWriter = Box<dyn Fn(CellId) + Send + Sync>;

/// The parts of a namespace that serve switches.
pub(super) struct Roles {
    namespace: Weak<Namespace>,
    /// When the last completed reading of the map for `refresh_roles` began. `i64::MIN` before the first.
    refreshed_ms: AtomicI64,
    page_writer: std::sync::OnceLock<PageWriter>,
}

impl Roles {
    pub(super) fn new(namespace: Weak<Namespace>) -> Self {
        Self { namespace, refreshed_ms: AtomicI64::new(i64::MIN), page_writer: std::sync::OnceLock::new() }
    }
}

impl std::fmt::Debug for Roles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Roles").finish_non_exhaustive()
    }
}

impl Namespace {
    /// Returns the cell that this client enters at a junction.
    pub(crate) fn cell_at(&self, map: &CellMap, junction: u32) -> Option<CellId> {
        map.choose(junction, &self.options().region, self.options().mirrors)
    }

    /// Returns what the locks of a cell are worth, by the map that also routes requests.
    pub(crate) fn cell_role(&self, cell: CellId) -> CellRole {
        let map = self.map();
        // `None` is a cell without a primary, such as the root cell. No switch replaces it, so its generation is
        // constant.
        match map.junction_of(cell).and_then(|junction| Some((junction, junction.primary?))) {
            None if cell != CellId::ROOT && map.cell(cell).is_none() => CellRole::Superseded,
            None => CellRole::Serving(1),
            Some((junction, primary)) if primary == cell => CellRole::Serving(junction.generation),
            Some((junction, _)) if self.cell_at(&map, junction.id) == Some(cell) => CellRole::Mirror,
            Some(_) => CellRole::Superseded,
        }
    }

    /// Sets the first step of a flush before a switch. Only the first call has an effect.
    pub(crate) fn before_switch(&self, page_writer: PageWriter) {
        self.roles.page_writer.get_or_init(|| page_writer);
    }

    /// Returns the link for a new client. The caller holds the clients' lock, which orders the updates of links.
    pub(super) fn new_link(&self, cell: CellId) -> Arc<CellLink> {
        let namespace = Weak::clone(&self.roles.namespace);
        let link = CellLink::with_refresh(cell, move || {
            if let Some(namespace) = &namespace.upgrade() {
                namespace.refresh_roles();
            }
        });
        self.update_link(&self.map(), &link);
        link
    }

    pub(super) fn update_link(&self, map: &CellMap, link: &CellLink) {
        let access = map.access(link.id, &self.options().region, self.options().mirrors);
        link.set_shared(map.is_shared(link.id));
        link.set_role(access, map.recovery_point_ms(link.id));
    }

    fn refresh_roles(&self) {
        let now = millis(self.clock().monotonic());
        if now.saturating_sub(self.roles.refreshed_ms.load(Ordering::Acquire)) >= REFRESH_INTERVAL_MS {
            // The first answer of any master suffices. After an error or a timeout, the known map applies.
            drop(interrupt::within(REFRESH_TIMEOUT, || self.reader.refresh(|_| true)));
            // A reading counts only once it has ended. A concurrent call would otherwise be refused by the old map.
            self.roles.refreshed_ms.fetch_max(now, Ordering::Release);
        }
        self.update_links();
    }

    /// Starts a flush in each cell that waits for one.
    pub(super) fn start_flushes(self: &Arc<Self>) {
        for client in self.clients() {
            let Some(attempt) = client.masters.cell().gate.begin_flush() else { continue };
            let namespace = Arc::clone(self);
            let flushing = Arc::clone(&client);
            let flush = move || {
                let pages = || {
                    if let Some(write_pages) = namespace.roles.page_writer.get() {
                        write_pages(flushing.cell());
                    }
                };
                flushing.syncer.flush_for_switch(attempt, pages);
            };
            if let Err(error) = self.threads.spawn("flush-cell", flush) {
                tracing::warn!(%error, "failed to start a thread for the flush before a switch; retrying");
                // A flush that ends without an outcome is due again.
                client.masters.cell().gate.end_flush(None);
            }
        }
    }
}
