//! The FUSE file system: shared state and request dispatch.

mod adapter;
mod bypass;
mod caller;
mod calls;
pub(crate) mod control;
mod convert;
mod dir;
mod files;
mod handles;
mod kernel;
mod lists;
mod notice;
pub(crate) mod pages;
mod polling;
mod privileges;
mod reply;
mod short_read;
mod stale;
mod told;
mod turns;
mod unreported;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fuser::{InitFlags, KernelConfig, Version};

use crate::client::Client;
use crate::edge::inode::OpenFile;
pub(crate) use adapter::Adapter;
use bypass::Bypass;
use calls::{Call, Kind, Request, Ticket};
pub(crate) use calls::{Calls, Phase};
use dir::OpenDir;
use handles::Handles;
use kernel::Kernel;
use lists::Lists;
use polling::Polling;
use reply::Reply;
use stale::ToldStale;
pub(crate) use turns::Turns;
pub(crate) use unreported::{Scope, Unreported};

/// The largest write and read of one request.
const REQUEST_MAX: u32 = 1 << 20;
/// Background requests (read-ahead, write-back, direct I/O) that may be in progress. Hundreds of stalled readers must leave
/// room for those of healthy files.
pub(crate) const BACKGROUND_MAX: u16 = 512;
/// With this many of them in progress the kernel skips optional read-ahead and write-back.
const CONGESTION_THRESHOLD: u16 = 48;
/// Capabilities requested from the kernel, each if available.
const CAPABILITIES: [InitFlags; 8] = [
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
    files: Handles<OpenFile>,
    dirs: Handles<Mutex<OpenDir>>,
    lists: Lists,
    bypass: Mutex<Bypass>,
    attr_timeout: Duration,
    entry_timeout: Duration,
    kernel: Arc<Kernel>,
    told_stale: ToldStale,
    turns: Arc<Turns>,
    calls: Arc<Calls>,
    unreported: Arc<Unreported>,
    /// Whether handles that bypass the page cache can be mapped.
    direct_maps: bool,
    /// Whether we clear set-user-ID and set-group-ID on changes, instead of the kernel.
    drops_privileges: bool,
    /// Whether kernel leases are on: the kernel caches under read leases and is invalidated when they end.
    subleases: bool,
    /// Whether the kernel caches writes. Only it then knows a file's size, so no handle bypasses the page cache.
    writes_back: bool,
}

impl FuseFs {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        let attr_timeout = Duration::from_millis(client.config().attr_timeout_ms);
        let entry_timeout = Duration::from_millis(client.config().entry_timeout_ms);
        let kernel = Arc::new(Kernel::new(attr_timeout.max(told::BRIEFLY), Arc::clone(&client.clock)));
        let (files, dirs, lists) = (Handles::new(), Handles::new(), Lists::default());
        let polling = Polling::new(Duration::from_micros(client.config().poll_us.into()));
        let (told_stale, turns) = (ToldStale::default(), Turns::new(polling, turns::STUCK));
        let (direct_maps, drops_privileges, subleases) = (false, false, false);
        Self {
            calls: Calls::new(client.config().threads, Arc::clone(&client.clock)),
            unreported: Arc::default(),
            client,
            files,
            dirs,
            lists,
            bypass: Mutex::default(),
            attr_timeout,
            entry_timeout,
            kernel,
            told_stale,
            turns,
            direct_maps,
            drops_privileges,
            subleases,
            writes_back: false,
        }
    }

    /// Returns the handle for kernel cache invalidation.
    pub(crate) fn kernel(&self) -> Arc<Kernel> {
        Arc::clone(&self.kernel)
    }

    /// Returns the scheduler of the reader threads.
    pub(crate) fn turns(&self) -> Arc<Turns> {
        Arc::clone(&self.turns)
    }

    /// The requests in progress.
    pub(crate) fn calls(&self) -> Arc<Calls> {
        Arc::clone(&self.calls)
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
        let Version(major, minor) = config.kernel_abi();
        let can_expire = (major, minor) >= notice::EXPIRES_SINCE;
        if !can_expire {
            tracing::info!(
                "before Linux 6.2 the kernel cannot be told to forget names: it asks each time, which is slower"
            );
        }
        self.subleases = can_expire && self.client.config().kernel_leases;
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
        let _answering = self.turns.answer();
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
            handler(call);
            if call.is_abandoned() && request.kind == Kind::Change {
                // The kernel considers the change failed, and the masters send no invalidation for a client's own
                // change.
                self.client.beliefs.enter().begin_anew();
                for object in request.objects {
                    self.kernel.ask_anew(object);
                    self.client.foreign.note(object);
                }
            }
        });
    }
}
