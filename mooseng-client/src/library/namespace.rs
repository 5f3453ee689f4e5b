//! A whole namespace: one [`Client`] per cell in use, and the cell map (docs/design/cells.md).

mod clients;
mod export;
mod roles;
mod watcher;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, SystemClock, SystemEntropy, Threads};
use mooseng_protocol::principal::PrincipalKey;
use mooseng_types::{Attr, Attributes, CellId, FileName, FsError, InodeFlags, InodeId};

use self::clients::Clients;
use self::roles::Roles;
use self::watcher::Watcher;
use crate::common::config::{ClientConfig, ClientOptions};
use crate::common::interrupt;
use crate::common::ledger::Ledger;
use crate::library::operations::{Client, Resources, START_TIMEOUT};
use crate::pure::cell_map::CellMap;
use crate::runtime::master::MapReader;
use crate::{ClientError, Result};

/// How long a namespace with cells waits for the root cell before it starts without it.
const ROOT_WAIT: Duration = Duration::from_secs(2);

/// Prepares a new client before any caller can use it. It must not wait for servers or open a cell.
pub(crate) type OpenHook = Box<dyn Fn(&Arc<Client>) -> io::Result<()> + Send + Sync>;

/// A client of all cells of a file system.
///
/// A [`Client`] serves one cell, and sees a junction as an empty directory. [`Namespace::lookup`] crosses junctions,
/// and [`Namespace::client_of`] returns the client for any other operation on an inode. A call that waits for one cell
/// does not delay calls to others. Renames and links work only within a cell.
///
/// ```no_run
/// use mooseng_client::{ClientOptions, Namespace};
/// use mooseng_types::{FileName, InodeId};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let options = ClientOptions::parse("masters = 'm1,m2,m3'")?;
/// let key = options.config.read_key()?;
/// let namespace = Namespace::connect(options, key)?;
/// let east = namespace.lookup(InodeId::ROOT, &FileName::parse(b"east")?)?;
/// let client = namespace.client_of(east.inode)?;
/// client.lookup(east.inode, &FileName::parse(b"report.txt")?)?;
/// namespace.close()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Namespace {
    resources: Resources,
    reader: MapReader,
    clients: Clients,
    roles: Roles,
    watcher: Arc<Watcher>,
    threads: Threads,
}

impl Namespace {
    /// Reads the cell map from any master. Without cells it then connects like [`Client::connect`]; with cells it needs
    /// no leader. Call [`Namespace::close`] to save buffered data and end the threads.
    pub fn connect(options: ClientOptions, key: PrincipalKey) -> Result<Arc<Self>> {
        Self::connect_as(options, Some(key))
    }

    /// Like [`Namespace::connect`], without the client key: [`ClientOptions::certificate_file`] authenticates the client.
    pub fn connect_with_certificate(options: ClientOptions) -> Result<Arc<Self>> {
        Self::connect_as(options, None)
    }

    pub(crate) fn connect_as(options: ClientOptions, key: Option<PrincipalKey>) -> Result<Arc<Self>> {
        Self::connect_with_ledger(options, key, Ledger::default())
    }

    pub(crate) fn connect_with_ledger(
        options: ClientOptions,
        key: Option<PrincipalKey>,
        ledger: Ledger,
    ) -> Result<Arc<Self>> {
        let resources =
            Resources::new(options, key, Arc::new(SystemClock::default()), Arc::new(SystemEntropy))?
                .with_ledger(ledger);
        let reader = MapReader::new(
            &resources.options.config.masters,
            &resources.options.region,
            resources.identity.clone(),
            Arc::clone(&resources.metrics),
            Arc::clone(&resources.clock),
        );
        let namespace = Arc::new_cyclic(|this| Self {
            roles: Roles::new(this.clone()),
            threads: resources.failure.threads(),
            resources,
            reader,
            clients: Clients::default(),
            watcher: Arc::default(),
        });
        namespace.start().inspect_err(|_| namespace.abort_start())?;
        Ok(namespace)
    }

    fn start(self: &Arc<Self>) -> Result<()> {
        self.resources.load_export()?;
        self.reader.refresh(|_| true)?;
        let home = self.root()?.cell();
        if !self.map().has_cells() {
            match self.open(CellId::ROOT, START_TIMEOUT) {
                Ok(_) => {}
                // The map showed no cells, but its master may be behind, or the masters have started meanwhile. If a
                // new map has cells, the namespace can start without the root cell.
                Err(ClientError::GaveUp { .. }) if self.reader.refresh(CellMap::has_cells)? => {}
                Err(error) => return Err(error),
            }
        }
        self.start_threads(home).map_err(crate::common::error::no_thread)?;
        match interrupt::within(ROOT_WAIT, || self.await_open(home)) {
            Err(ClientError::Interrupted) => {
                tracing::warn!(
                    "the root cell does not answer yet; its directories wait, other cells are usable"
                );
                Ok(())
            }
            opened => opened,
        }
    }

    /// Closes a namespace that will not be used. Inherited sessions stay, because programs hold their locks.
    pub(crate) fn abort_start(&self) {
        if !self.ledger().is_inherited() {
            drop(self.close());
        }
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.resources.identity.ledger
    }

    /// Returns all settings.
    #[must_use]
    pub fn options(&self) -> &ClientOptions {
        &self.resources.options
    }

    /// Returns the basic settings.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.resources.options.config
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.resources.clock
    }

    pub(crate) fn resources(&self) -> &Resources {
        &self.resources
    }

    /// Returns the newest known cell map. In a cluster with cells it is read again about once a second.
    #[must_use]
    pub fn map(&self) -> Arc<CellMap> {
        self.reader.map()
    }

    /// Returns the client of the cell that holds an inode, as [`Namespace::client`] does.
    pub fn client_of(&self, inode: InodeId) -> Result<Arc<Client>> {
        self.client(if inode == InodeId::ROOT { self.root()? } else { inode }.cell())
    }

    /// Returns the cell behind a directory if it is a junction. Fails with `ESTALE` if no master knows the junction.
    pub fn cross(&self, attr: &Attr) -> Result<Option<CellId>> {
        self.cell_behind(&(*attr).into())
    }

    pub(crate) fn cell_behind(&self, attr: &Attributes) -> Result<Option<CellId>> {
        if !attr.flags().has(InodeFlags::JUNCTION) {
            // A pinned directory leads to a junction. If the map lacks it, the map is outdated and is read again.
            if attr.flags().has(InodeFlags::PINNED) && self.map().directory(attr.inode).is_none() {
                self.watcher.wake();
            }
            return Ok(None);
        }
        self.find(|map| self.cell_at(map, attr.rdev)).map(Some)
    }

    /// Like [`Client::lookup`], but returns the root directory of the cell behind a junction.
    pub fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr> {
        let attr = self.client_of(parent)?.lookup(parent, name)?;
        match self.cross(&attr)? {
            Some(cell) => self.client(cell)?.getattr(cell.root()),
            None => Ok(attr),
        }
    }

    /// Finds something in the map, or else in a newer one.
    fn find<T>(&self, find: impl Fn(&CellMap) -> Option<T>) -> Result<T> {
        if let Some(found) = find(&self.map()) {
            return Ok(found);
        }
        self.reader.refresh(|map| find(map).is_some())?;
        // The new map may also lack cells that are open.
        self.watcher.wake();
        find(&self.map()).ok_or_else(|| FsError::Stale.into())
    }

    /// Runs [`Client::sync_all`] in all open cells at once, and returns the first error.
    pub fn sync_all(&self) -> Result<()> {
        in_parallel(&self.clients(), Client::sync_all).and_then(|()| self.clients.take_loss())
    }

    /// Runs [`Client::close`] in all open cells at once, joins the threads, and returns the first error.
    pub fn close(&self) -> Result<()> {
        // The map is read until the data is saved, because a cell may be removed or get other masters meanwhile.
        let closed = in_parallel(&self.clients.begin_closing(), Client::close);
        self.watcher.stop();
        self.reader.close();
        self.threads.join();
        let loss = self.clients.take_loss();
        closed?;
        loss
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.watcher.stop();
    }
}

/// Runs `call` for each client on a thread of its own, so that a stalled cell delays no other.
fn in_parallel(clients: &[Arc<Client>], call: fn(&Arc<Client>) -> Result<()>) -> Result<()> {
    if let [only] = clients {
        return call(only);
    }
    let token = &interrupt::current();
    // The caller is about to block, so a mount must let another thread read the kernel's requests.
    mooseng_env::waits::begin();
    std::thread::scope(|scope| {
        let start = |client| {
            let thread = std::thread::Builder::new().name("cell".into());
            (client, thread.spawn_scoped(scope, move || token.run(|| call(client))))
        };
        let mut outcome = Ok(());
        // `collect` starts all threads before the first is joined. If one cannot start, its call runs here.
        for (client, thread) in clients.iter().map(start).collect::<Vec<_>>() {
            let result = match thread {
                Ok(thread) => thread
                    .join()
                    .unwrap_or_else(|_| Err(ClientError::Failed { reason: "thread `cell` panicked".into() })),
                Err(_) => call(client),
            };
            if outcome.is_ok() {
                outcome = result;
            }
        }
        outcome
    })
}
