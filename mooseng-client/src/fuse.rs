//! The FUSE file system: shared state and request dispatch.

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
mod files;
mod flags;
mod handles;
mod invalidate;
mod listings;
mod locks;
mod privileges;
mod reply;
mod root;
mod short_read;
mod sparse;
mod stale;
mod unreported;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fuser::{INodeNo, InitFlags, KernelConfig, Version};
use mooseng_types::InodeId;

pub(crate) use self::adapter::Adapter;
use self::bypass::Bypass;
use self::calls::{Call, Kind, Request, Ticket};
pub(crate) use self::calls::{Calls, Phase};
use self::dir::OpenDir;
pub(crate) use self::dispatch::Dispatcher;
use self::dispatch::polling::Polling;
use self::handles::Handles;
use self::invalidate::Kernel;
pub(crate) use self::invalidate::pages;
use self::listings::Listings;
use self::locks::LockUsers;
use self::reply::Reply;
pub(crate) use self::root::Root;
use self::stale::StaleRetries;
pub(crate) use self::unreported::{Scope, Unreported};
use crate::fs::Client;
use crate::fs::inode::OpenFile;
use crate::runtime::revocations::Subject;

/// The largest write and read of one request.
const REQUEST_MAX: u32 = 1 << 20;
/// Background requests (read-ahead, write-back, direct I/O) that may be in progress. Hundreds of stalled readers must
/// leave room for those of healthy files.
pub(crate) const BACKGROUND_MAX: u16 = 512;
/// With this many of them in progress the kernel skips optional read-ahead and write-back.
const CONGESTION_THRESHOLD: u16 = 48;
/// Capabilities requested from the kernel, each if available.
const CAPABILITIES: [InitFlags; 11] = [
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    // File handles outlive the kernel's cache, and the mount.
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    // Allows mapping handles that bypass the page cache.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_CACHE_SYMLINKS,
    // The kernel then asks less often for `security.capability`, and we clear set-user-ID and set-group-ID.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
];

/// The state that all requests share.
#[derive(Debug)]
pub(crate) struct FuseFs {
    client: Arc<Client>,
    root: Root,
    files: Handles<OpenFile>,
    dirs: Handles<Mutex<OpenDir>>,
    listings: Listings,
    lock_users: Arc<LockUsers>,
    bypass: Mutex<Bypass>,
    page_writers: sparse::PageWriters,
    attr_timeout: Duration,
    entry_timeout: Duration,
    kernel: Arc<Kernel>,
    stale_retries: StaleRetries,
    dispatcher: Arc<Dispatcher>,
    calls: Arc<Calls>,
    unreported: Arc<Unreported>,
    /// Whether handles that bypass the page cache can be mapped.
    direct_maps: bool,
    /// Whether we clear set-user-ID and set-group-ID on changes, instead of the kernel.
    drops_privileges: bool,
    /// Whether kernel leases are on: the kernel caches under read leases and is invalidated when they end.
    kernel_leases: bool,
    /// Whether the kernel caches writes. Only it then knows a file's size, so no handle bypasses the page cache.
    writes_back: bool,
    /// Whether the kernel checks ACLs, and leaves the umask to us.
    checks_acls: bool,
}

impl FuseFs {
    pub(crate) fn new(client: Arc<Client>, root: Root) -> Self {
        let attr_timeout = Duration::from_millis(client.config().attr_timeout_ms);
        let entry_timeout = Duration::from_millis(client.config().entry_timeout_ms);
        let longest_ttl = attr_timeout.max(entry::SHORT_TTL).max(client.follower_ttl_max);
        let kernel = Arc::new(Kernel::new(root, longest_ttl, Arc::clone(&client.clock)));
        let (files, dirs, listings) =
            (Handles::new(OpenFile::check_fence), Handles::new(|_| Ok(())), Listings::default());
        let polling = Polling::new(Duration::from_micros(client.config().poll_us.into()));
        let (stale_retries, dispatcher) =
            (StaleRetries::default(), Dispatcher::new(polling, dispatch::STUCK));
        let (direct_maps, drops_privileges, kernel_leases) = (false, false, false);
        Self {
            calls: Calls::new(client.config().threads, Arc::clone(&client.clock)),
            unreported: Arc::default(),
            lock_users: LockUsers::new(Arc::clone(&client.locks)),
            client,
            root,
            files,
            dirs,
            listings,
            bypass: Mutex::default(),
            page_writers: sparse::PageWriters::default(),
            attr_timeout,
            entry_timeout,
            kernel,
            stale_retries,
            dispatcher,
            direct_maps,
            drops_privileges,
            kernel_leases,
            writes_back: false,
            checks_acls: false,
        }
    }

    /// Returns the inode that the kernel means by a node id.
    fn id(&self, node: INodeNo) -> InodeId {
        self.root.inode(node)
    }

    /// Returns the handle for kernel cache invalidation.
    pub(crate) fn kernel(&self) -> Arc<Kernel> {
        Arc::clone(&self.kernel)
    }

    /// Returns the scheduler of the reader threads.
    pub(crate) fn dispatcher(&self) -> Arc<Dispatcher> {
        Arc::clone(&self.dispatcher)
    }

    /// The requests in progress.
    pub(crate) fn calls(&self) -> Arc<Calls> {
        Arc::clone(&self.calls)
    }

    /// The processes and handles that use locks.
    pub(crate) fn lock_users(&self) -> Arc<LockUsers> {
        Arc::clone(&self.lock_users)
    }

    /// The errors that no program has received.
    pub(crate) fn unreported(&self) -> Arc<Unreported> {
        Arc::clone(&self.unreported)
    }

    fn negotiate(&mut self, config: &mut KernelConfig) {
        for capability in CAPABILITIES {
            // An older kernel may lack the capability.
            let granted = config.add_capabilities(capability).is_ok();
            self.direct_maps |= granted && capability == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
            self.drops_privileges |= granted && capability == InitFlags::FUSE_HANDLE_KILLPRIV_V2;
        }
        self.writes_back = self.client.config().exclusive
            && config.add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE).is_ok();
        self.checks_acls = self.client.has_acls
            && config.add_capabilities(InitFlags::FUSE_POSIX_ACL | InitFlags::FUSE_DONT_MASK).is_ok();
        let Version(major, minor) = config.kernel_abi();
        let can_expire = (major, minor) >= invalidate::notify::EXPIRES_SINCE;
        if !can_expire {
            tracing::info!(
                "kernels before Linux 6.2 cannot expire dentries; kernel leases are off, so lookups are slower"
            );
        }
        self.kernel_leases = can_expire && self.client.config().kernel_leases;
        config.set_max_write(REQUEST_MAX).ok();
        if let Err(most) = config.set_max_readahead(REQUEST_MAX) {
            config.set_max_readahead(most).ok();
        }
        config.set_max_background(BACKGROUND_MAX).ok();
        config.set_congestion_threshold(CONGESTION_THRESHOLD).ok();
    }

    /// Runs `handler` on this thread, or on a worker with a copy of `arguments`.
    fn serve<R: Reply, const N: usize>(
        self: &Arc<Self>,
        request: Request,
        reply: R,
        arguments: [&[u8]; N],
        handler: impl FnOnce(&Self, &Call<'_, R>, [&[u8]; N]) + Send + 'static,
    ) {
        let _guard = self.dispatcher.begin_request();
        let bytes = arguments.iter().map(|argument| argument.len()).sum();
        let Some(ticket) = self.calls.admit(request.clone(), reply.into_any(), bytes) else { return };
        if !ticket.needs_worker {
            return self.run(&request, &ticket, |call| handler(self, call, arguments));
        }
        let (fs, copies) = (Arc::clone(self), arguments.map(<[u8]>::to_vec));
        self.calls.offload(ticket, move |ticket| {
            fs.run(&request, ticket, |call| handler(&fs, call, copies.each_ref().map(Vec::as_slice)));
        });
    }

    fn run<R: Reply>(&self, request: &Request, ticket: &Ticket, handler: impl FnOnce(&Call<'_, R>)) {
        self.calls.run(ticket, |call| {
            if request.kind == Kind::Change {
                self.client.masters.revocations.scope(Subject::Names, || {
                    match self.check_process(request.thread) {
                        Ok(()) => handler(call),
                        Err(error) => call.finish(Err(error), |_, ()| {}),
                    }
                });
            } else {
                handler(call);
            }
            if call.is_abandoned() && request.kind == Kind::Change {
                // The kernel considers the change failed, and the masters send no invalidation for a client's own
                // change.
                self.client.meta_cache.enter().new_epoch();
                for object in request.objects {
                    self.kernel.invalidate_own_change(object);
                    self.client.stale_pages.note(object);
                }
            }
        });
    }
}
