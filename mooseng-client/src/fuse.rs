//! The file system as the kernel sees it: its state, and how a request is dispatched.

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
/// What is wanted of the kernel, each where it has it.
const CAPABILITIES: [InitFlags; 8] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    // Handles that go past the kernel's pages may be mapped all the same.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_CACHE_SYMLINKS,
    // Then it asks less often for `security.capability`, and we take set-user-id and set-group-id away.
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
    /// What is read past the kernel's pages can be mapped all the same.
    direct_maps: bool,
    /// We take set-user-id and set-group-id away from what is changed; the kernel does not.
    drops_privileges: bool,
    /// The kernel may go by read leases, and is told to forget what is over.
    subleases: bool,
    /// The kernel gathers writes, and only it knows where a file ends: no handle goes past its pages.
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

    /// What makes the kernel forget, for whoever has mounted this.
    pub(crate) fn kernel(&self) -> Arc<Kernel> {
        Arc::clone(&self.kernel)
    }

    /// Who reads the kernel's requests, for whoever has mounted this.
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
            // An older kernel goes without.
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
                // The kernel takes the change for failed, and the masters send no invalidation for a client's own change.
                self.client.beliefs.enter().begin_anew();
                for object in request.objects {
                    self.kernel.ask_anew(object);
                    self.client.foreign.note(object);
                }
            }
        });
    }
}
