//! Starts the threads that connect a cell's client to the kernel's caches.

use std::io;
use std::sync::Arc;

use mooseng_env::Threads;

use super::{Kernel, invalidator};
use crate::fuse::serving::calls::Calls;
use crate::library::operations::Client;
use crate::runtime::meta_cache::kernel_leases::KernelLeases;

/// Enables a client's locks, and starts the thread that handles their revocations.
pub(crate) fn start_locks(client: &Client, kernel: &Arc<Kernel>) -> io::Result<()> {
    let kernel = Arc::clone(kernel);
    Threads::default().spawn(
        "revocations",
        client.lock_caches.start_locks(Box::new(move |inode| kernel.pending.is_deferred(inode))),
    )
}

/// Starts the threads that pass a client's invalidations to the kernel. They end with the client.
pub(crate) fn attach(client: &Arc<Client>, kernel: &Arc<Kernel>, calls: &Arc<Calls>) -> io::Result<()> {
    let threads = Threads::default();
    let leases = KernelLeases::start(Arc::clone(kernel) as _, Arc::clone(&client.stale_pages))?;
    client.meta_cache.attach_kernel(leases);
    let meta_cache = Arc::clone(&client.meta_cache);
    threads.spawn("inval-names", move || meta_cache.run_kernel_invalidator())?;
    client.stale_pages.listen();
    let changes = Arc::clone(&client.stale_pages);
    let clock = Arc::clone(&client.clock);
    let kernel = Arc::clone(kernel);
    let calls = Arc::clone(calls);
    threads.spawn("inval-pages", move || invalidator::run(&changes, &kernel, &calls, &clock))
}
