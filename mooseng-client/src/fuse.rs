//! The FUSE file system: the state of one cell in a mount.

mod acl;
mod adapter;
mod append;
mod backup;
mod bypass;
mod caller;
mod calls;
mod coherence;
pub(crate) mod control;
mod convert;
mod copy;
mod dir;
mod direct_io;
mod dispatch;
mod entry;
mod export;
mod features;
mod file_requests;
mod files;
mod flags;
mod handles;
mod invalidate;
mod junctions;
mod killable;
mod listings;
mod locks;
mod lost_root;
mod pacing;
mod pinned;
mod recheck;
mod reply;
mod roles;
mod rollback;
mod root;
mod router;
mod settling;
mod short_read;
mod sparse;
mod squash;
mod stale;
pub(crate) mod succession;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use fuser::INodeNo;
use mooseng_env::Clock;
use mooseng_types::InodeId;
use parking_lot::Mutex;

pub(crate) use self::adapter::Adapter;
use self::bypass::Bypass;
use self::calls::{Call, Request};
pub(crate) use self::calls::{Calls, Phase};
use self::dir::OpenDir;
pub(crate) use self::features::BACKGROUND_MAX;
use self::features::Features;
use self::handles::Handles;
use self::invalidate::Kernel;
use self::junctions::Junctions;
use self::listings::Listings;
use self::locks::LockUsers;
use self::reply::Reply;
pub(crate) use self::router::{Mounted, Router};
use self::stale::StaleRetries;
use self::succession::Succession;
use crate::operations::Client;
use crate::operations::inode::OpenFile;
use crate::posix::{CellFs, Duties, FrontEnd, Ids, Root};
pub(crate) use crate::posix::{Scope, Unreported};
use crate::runtime::recording::Trace;

/// The state that the requests for one cell share.
#[derive(Debug)]
struct FuseFs {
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
    followers: direct_io::Followers,
    writers: rollback::Writers,
    settling: settling::Settling,
    /// Until when the write-back of mappings does not ask for lengths, because no master has replied.
    skips_revalidation_until: Mutex<std::time::Duration>,
    page_writers: sparse::PageWriters,
    attr_timeout: Duration,
    entry_timeout: Duration,
    kernel: Arc<Kernel>,
    dispatcher: Arc<dispatch::Dispatcher>,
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
                Duties { has_acls, drops_privileges, kernel_checks },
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
            followers: direct_io::Followers::default(),
            writers: rollback::Writers::default(),
            settling: Default::default(),
            skips_revalidation_until: Mutex::default(),
            page_writers: sparse::PageWriters::default(),
            attr_timeout: Duration::from_millis(client.config().attr_timeout_ms),
            entry_timeout: Duration::from_millis(client.config().entry_timeout_ms),
            kernel: Arc::clone(&router.kernel),
            dispatcher: Arc::clone(&router.dispatcher),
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
            // The kernel considers the change failed, and the masters send no invalidation for a client's own change.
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
        Some(self.kernel.may_be_sticky(directory))
    }

    fn has_seen(&self, object: InodeId) -> bool {
        self.kernel.has_seen(object)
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
