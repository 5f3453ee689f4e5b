//! The FUSE file system: the state of one cell in a mount.

mod acl;
mod adapter;
mod bypass;
mod caller;
mod calls;
pub(crate) mod control;
mod convert;
mod copy;
mod dir;
mod dispatch;
mod entry;
mod export;
mod features;
mod files;
mod flags;
mod handles;
mod invalidate;
mod junctions;
mod killable;
mod listings;
mod locks;
mod lost_root;
mod permissions;
mod pinned;
mod privileges;
mod races;
mod reply;
mod roles;
mod root;
mod router;
mod short_read;
mod sparse;
mod stale;
mod unreported;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fuser::INodeNo;
use mooseng_types::InodeId;

pub(crate) use self::adapter::Adapter;
use self::bypass::Bypass;
use self::calls::{Call, Request};
pub(crate) use self::calls::{Calls, Phase};
use self::dir::OpenDir;
use self::dispatch::Dispatcher;
pub(crate) use self::features::BACKGROUND_MAX;
use self::features::Features;
use self::handles::Handles;
use self::invalidate::Kernel;
use self::junctions::Junctions;
use self::listings::Listings;
use self::locks::LockUsers;
use self::reply::Reply;
pub(crate) use self::root::Root;
pub(crate) use self::router::Router;
use self::stale::StaleRetries;
pub(crate) use self::unreported::{Scope, Unreported};
use crate::fs::Client;
use crate::fs::inode::OpenFile;

/// The state that the requests for one cell share.
#[derive(Debug)]
struct FuseFs {
    client: Arc<Client>,
    /// The root of the mount, which may be in another cell.
    root: Root,
    junctions: Arc<Junctions>,
    files: Handles<OpenFile>,
    dirs: Arc<Handles<Mutex<OpenDir>>>,
    listings: Listings,
    lock_users: Arc<LockUsers>,
    killable: killable::Killable,
    bypass: Mutex<Bypass>,
    page_writers: sparse::PageWriters,
    attr_timeout: Duration,
    entry_timeout: Duration,
    kernel: Arc<Kernel>,
    stale_retries: StaleRetries,
    dispatcher: Arc<Dispatcher>,
    unreported: Arc<Unreported>,
    features: Features,
    /// A query was answered since the kernel's leases on a lagging mirror were last ended.
    has_answered: AtomicBool,
}

impl FuseFs {
    fn new(client: Arc<Client>, router: &Router) -> Self {
        client.trust_permission_checks();
        Self {
            root: router.root_for(client.cell()),
            has_answered: AtomicBool::new(false),
            junctions: Arc::clone(&router.junctions),
            files: Handles::new(client.cell(), OpenFile::check_fence),
            dirs: Arc::clone(&router.dirs),
            listings: Listings::default(),
            lock_users: LockUsers::new(Arc::clone(&client.locks)),
            killable: killable::Killable::default(),
            bypass: Mutex::default(),
            page_writers: sparse::PageWriters::default(),
            attr_timeout: Duration::from_millis(client.config().attr_timeout_ms),
            entry_timeout: Duration::from_millis(client.config().entry_timeout_ms),
            kernel: Arc::clone(&router.kernel),
            stale_retries: StaleRetries::default(),
            dispatcher: Arc::clone(&router.dispatcher),
            unreported: router.unreported(),
            features: router.features(),
            client,
        }
    }

    /// Returns the inode that the kernel means by a node id.
    fn id(&self, node: INodeNo) -> InodeId {
        self.root.inode(node)
    }

    /// Runs the handler of a request that changes names, attributes or data.
    fn change<R: Reply>(&self, request: &Request, call: &Call<'_, R>, handler: impl FnOnce(&Self)) {
        self.under_fence(request, |allowed| match allowed {
            Ok(()) => handler(self),
            Err(error) => call.fail(error),
        });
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
