//! The FUSE file system: the state of a mount, and that of each of its cells.
//!
//! Each module imports only from those above it.
//!
//! | module | content |
//! |---|---|
//! | `convert` | conversions between fuser's types and ours |
//! | `serving` | the threads that run the kernel's requests, and the table of those in progress |
//! | `caches` | keeps the kernel's pages, lengths and attributes coherent |
//! | `features` | the negotiation with the kernel |
//! | `cells` | junctions and mirrors |
//! | `requests` | the handlers |
//! | `succession` | the hand-over to a new worker |
//! | `router` | passes each request to its cell |

mod caches;
mod cells;
mod convert;
mod features;
mod requests;
mod router;
mod serving;
pub(crate) mod succession;

use std::sync::atomic::{AtomicBool, AtomicU16};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::INodeNo;
use mooseng_env::Clock;
use mooseng_types::InodeId;
use parking_lot::Mutex;

use self::caches::Kernel;
use self::caches::followers::Followers;
use self::caches::state::bypass::Bypass;
use self::cells::junctions::Junctions;
pub(crate) use self::features::BACKGROUND_MAX;
use self::features::Features;
pub(crate) use self::requests::adapter::Adapter;
pub(crate) use self::requests::control;
use self::requests::dir::OpenDir;
use self::requests::handles::Handles;
use self::requests::listings::Listings;
use self::requests::locks::LockUsers;
use self::requests::stale::StaleRetries;
use self::requests::{backup, export, killable, rollback, sparse};
pub(crate) use self::router::Mounted;
use self::serving::calls::{Call, Request};
pub(crate) use self::serving::calls::{Calls, Phase};
use self::serving::dispatch::Dispatcher;
use self::serving::reply::Reply;
use self::succession::{Protocol, Succession};
use crate::Namespace;
use crate::library::operations::Client;
use crate::library::operations::inode::OpenFile;
use crate::library::posix::{CellFs, Cells, EnabledChecks, FrontEnd, Ids, Outage, Root};
pub(crate) use crate::library::posix::{Scope, Unreported};
use crate::runtime::recording::Trace;

/// A mounted namespace. It passes each request to the [`FuseFs`] of its cell.
#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) namespace: Arc<Namespace>,
    /// The root directory as it was at mount time; see [`Router::current_root`].
    pub(crate) root: Root,
    /// The raw id of the cell that serves the root directory at present.
    pub(crate) cell_of_root: AtomicU16,
    /// See [`Root::junction_to_follow`].
    pub(crate) junction_of_root: Option<u32>,
    /// Whether the kernel checks permissions (`default_permissions`). Only a new mount changes that.
    pub(crate) kernel_checks: bool,
    pub(crate) junctions: Arc<Junctions>,
    pub(crate) outage: Outage,
    /// Opening a directory needs no client, so all cells share these.
    pub(crate) dirs: Arc<Handles<Mutex<OpenDir>>>,
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) unreported: Arc<Unreported>,
    features: OnceLock<Features>,
    /// The protocol version and the capabilities that the kernel has offered in its `INIT` request.
    pub(crate) offer: OnceLock<Protocol>,
    pub(crate) succession: Arc<Succession>,
    pub(crate) cells: Cells<FuseFs>,
}

/// The state that the requests for one cell share.
#[derive(Debug)]
pub(crate) struct FuseFs {
    posix: CellFs,
    client: Arc<Client>,
    /// The root of the mount, which may be in another cell.
    root: Root,
    junctions: Arc<Junctions>,
    files: Handles<OpenFile>,
    dirs: Arc<Handles<Mutex<OpenDir>>>,
    listings: Listings,
    unlisted: export::Unlisted,
    lock_users: Arc<LockUsers>,
    killable: killable::Killable,
    bypass: Mutex<Bypass>,
    followers: Followers,
    writers: rollback::Writers,
    /// Until when the write-back of mappings does not ask for lengths, because no master has replied.
    skips_revalidation_until: Mutex<std::time::Duration>,
    page_writers: sparse::PageWriters,
    attr_timeout: Duration,
    entry_timeout: Duration,
    kernel: Arc<Kernel>,
    stale_retries: Arc<StaleRetries>,
    succession: Arc<Succession>,
    trace: Arc<Trace>,
    unreported: Arc<Unreported>,
    features: Features,
    backup: Option<backup::Backup>,
    /// A query was answered since the kernel's leases on a lagging mirror were last ended.
    has_answered: AtomicBool,
}

impl FuseFs {
    fn new(client: Arc<Client>, router: &Router) -> Self {
        let Features { checks_acls: has_acls, drops_privileges, kernel_checks, .. } = router.features();
        let stale_retries = Arc::<StaleRetries>::default();
        let caches = KernelCaches {
            kernel: Arc::clone(&router.kernel),
            stale_retries: Arc::clone(&stale_retries),
            clock: Arc::clone(router.namespace.clock()),
        };
        Self {
            posix: CellFs::new(
                Arc::clone(&client),
                EnabledChecks { has_acls, drops_privileges, kernel_checks },
                caches,
            ),
            root: router.root_for(client.cell()),
            has_answered: AtomicBool::new(false),
            junctions: Arc::clone(&router.junctions),
            files: Handles::new(OpenFile::check_fence),
            dirs: Arc::clone(&router.dirs),
            listings: Listings::default(),
            unlisted: Default::default(),
            lock_users: LockUsers::new(Arc::clone(&client.locks), router.namespace.ledger().clone()),
            killable: killable::Killable::default(),
            bypass: Mutex::default(),
            followers: Followers::default(),
            writers: rollback::Writers::default(),
            skips_revalidation_until: Mutex::default(),
            page_writers: sparse::PageWriters::default(),
            attr_timeout: Duration::from_millis(client.config().attr_timeout_ms),
            entry_timeout: Duration::from_millis(client.config().entry_timeout_ms),
            kernel: Arc::clone(&router.kernel),
            stale_retries,
            succession: Arc::clone(&router.succession),
            trace: Arc::clone(&router.trace),
            unreported: router.unreported(),
            features: router.features(),
            backup: router.namespace.options().backup.then(backup::Backup::default),
            client,
        }
    }

    /// Returns the inode that the kernel means by a node id.
    fn id(&self, node: INodeNo) -> InodeId {
        self.root.inode(node)
    }

    /// Runs the handler of a request that changes names, attributes or data.
    fn change<R: Reply>(&self, request: &Request, call: &Call<'_, R>, handler: impl FnOnce(&Self)) {
        let program = self.program(request);
        let _begun = match self.succession.begin_change(request.id, program.process, self.now()) {
            Ok(begun) => begun,
            Err(error) => return call.fail(error),
        };
        if let Err(error) = self.posix.under_fence(program, || handler(self)) {
            call.fail(error);
        }
        if call.is_abandoned() {
            // The kernel got an error for the abandoned request, but the change may have been made. The masters send no
            // invalidation for a client's own change, so the mount drops its caches and the kernel's here.
            self.client.meta_cache.enter().new_epoch();
            for object in request.objects {
                self.kernel.invalidate_own_change(object);
                self.client.stale_pages.note(object);
            }
        }
    }
}

impl AsRef<CellFs> for FuseFs {
    fn as_ref(&self) -> &CellFs {
        &self.posix
    }
}

/// The kernel, as the POSIX rules see it.
#[derive(Debug)]
struct KernelCaches {
    kernel: Arc<Kernel>,
    stale_retries: Arc<StaleRetries>,
    clock: Arc<dyn Clock>,
}

impl FrontEnd for KernelCaches {
    fn may_be_sticky(&self, directory: InodeId) -> Option<bool> {
        Some(self.kernel.state(directory).sent.may_be_sticky())
    }

    fn has_seen(&self, object: InodeId) -> bool {
        self.kernel.state(object).sent.is_known()
    }

    fn changed(&self, object: InodeId) {
        self.kernel.invalidate_own_change(object);
    }

    fn write_back(&self, file: InodeId) {
        self.kernel.invalidate_content(file);
    }

    fn expect_retry(&self, ids: Ids<'_>) {
        self.stale_retries.note(ids.thread, self.clock.monotonic());
    }
}
