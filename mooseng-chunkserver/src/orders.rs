//! Dispatches the leader's commands to the disk threads. Commands are dropped when a queue is full; the leader resends
//! each until a report confirms it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mooseng_types::Part;

use mooseng_protocol::pb;

use crate::connection::Service;
use crate::copy_events::{CopyEvent, CopyEvents};
use crate::fetcher::Fetcher;
use crate::housekeeping::keep_on;
use crate::order::{self, Order};
use crate::pace::Allowed;
use crate::store::Store;

/// Copies removed per disk job: enough to be fast, few enough to let other jobs interleave.
const REMOVE_BATCH: usize = 64;

/// The command dispatcher.
#[derive(Debug)]
pub(crate) struct Orders {
    service: Arc<Service>,
    fetcher: Arc<Fetcher>,
}

impl Orders {
    /// Creates the dispatcher.
    pub(crate) fn new(service: Arc<Service>, fetcher: Arc<Fetcher>) -> Self {
        Self { service, fetcher }
    }

    /// Applies the cluster-wide settings from a heartbeat reply.
    pub(crate) fn hear(&self, reply: &pb::HeartbeatReply) {
        self.service.balance_percent.store(reply.balance_percent, Ordering::Relaxed);
        self.fetcher
            .allow(Allowed { bytes_per_s: reply.fetch_bytes_per_s, gives_way: reply.fetch_gives_way });
    }

    /// Dispatches a push from a master without blocking.
    pub(crate) fn take(&self, kind: u16, body: &Bytes) {
        match Order::decode(kind, body) {
            Some(Order::Delete(parts)) => self.by_disk(&parts, |part| *part, order::delete),
            Some(Order::Quarantine(copies, keep_s)) => {
                let until_unix_s = self.service.now().unix_s.saturating_add(keep_s);
                self.by_disk(
                    &copies,
                    |copy| copy.part,
                    move |store, events, copy| order::quarantine(store, events, copy, until_unix_s),
                );
            }
            Some(Order::Verify(parts)) => {
                let Service { store, events, keepers, .. } = &*self.service;
                let ordered =
                    parts.into_iter().filter_map(|part| order::verify(store, events, keepers, part));
                let disks: BTreeSet<usize> = ordered.collect();
                disks.into_iter().for_each(|disk| keep_on(&self.service, disk));
            }
            Some(Order::Settle(copy)) => {
                let now = self.service.now().mono;
                self.by_disk(
                    &[copy],
                    |copy| copy.part,
                    move |store, events, copy| order::settle(store, events, copy, now),
                );
            }
            Some(Order::Copy(part, order)) => self.fetcher.order(part, *order),
            None => {}
        }
    }

    /// Runs `act` for each copy on its disk's threads. Missing copies are reported lost.
    fn by_disk<T: Copy + Send + 'static>(
        &self,
        all: &[T],
        part: impl Fn(&T) -> Part,
        act: impl Fn(&Store, &CopyEvents, T) + Copy + Send + 'static,
    ) {
        let Service { store, events, pools, .. } = &*self.service;
        let mut of_disk: Vec<Vec<T>> = pools.iter().map(|_| Vec::new()).collect();
        for one in all {
            match store.find(part(one)).map(|chunk| store.disk_index(&chunk)) {
                Some(disk) => of_disk.get_mut(disk).into_iter().for_each(|of_this| of_this.push(*one)),
                None => events.note(part(one), CopyEvent::Lost),
            }
        }
        for (pool, of_this) in pools.iter().zip(of_disk) {
            for batch in of_this.chunks(REMOVE_BATCH) {
                let (batch, service) = (batch.to_vec(), Arc::clone(&self.service));
                let queued = pool.submit_background(move || {
                    batch.into_iter().for_each(|one| act(&service.store, &service.events, one));
                });
                if queued.is_err() {
                    tracing::warn!("too much work waits for a disk, an order is left for later");
                    break;
                }
            }
        }
    }
}
