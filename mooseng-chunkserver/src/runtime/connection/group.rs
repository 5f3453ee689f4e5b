//! Serves the reads of a group of small files, with one job on each disk concerned. A read that fails leaves its entry
//! in the reply empty; the client learns the reason from a single read. An invalid token or request fails the whole
//! group.

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_protocol::frame::Frame;
use mooseng_protocol::limits::{GROUP_BYTES_MAX, GROUP_FILES_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::ChunkCause;
use parking_lot::Mutex;

use super::read::split_result;
use super::{Connection, Service, stopping};
use crate::runtime::outbox::{InFlight, Outbox, Reply};
use crate::runtime::pending_reply::check_responsive;
use crate::service::admin;
use crate::service::request::{Read, Request, Work};
use crate::store::ReadBytes;

/// The reply, which is sent when the last job drops it.
struct GroupReply {
    chunks: Mutex<Vec<pb::ChunkData>>,
    outbox: Arc<Outbox>,
    in_flight: InFlight,
}

impl Drop for GroupReply {
    fn drop(&mut self) {
        let chunks = std::mem::take(self.chunks.get_mut());
        self.outbox.reply(self.in_flight, Reply::Group(pb::ReadChunksReply { chunks }));
    }
}

impl Connection {
    pub(super) fn read_group(&mut self, in_flight: InFlight, frame: &Frame) -> Result<(), CallError> {
        let pb::ReadChunksRequest { reads } = admin::decode(&frame.body)?;
        let bytes: u64 = reads.iter().map(|read| u64::from(read.length)).sum();
        let is_plain = |read: &pb::ReadChunkRequest| {
            read.offset == 0 && read.data_parts == 0 && read.digests_of.is_empty()
        };
        if reads.len() > GROUP_FILES_MAX || bytes > GROUP_BYTES_MAX as u64 || !reads.iter().all(is_plain) {
            let message =
                format!("a group reads the start of at most {GROUP_FILES_MAX} copies, and 1 MiB in all");
            return Err(CallError::Rejected { message });
        }
        let chunks = Mutex::new(vec![pb::ChunkData::default(); reads.len()]);
        let store = &self.service.store;
        let now = self.service.now().unix_s;
        let mut by_disk = BTreeMap::<usize, Vec<(usize, Read)>>::new();
        for (position, read) in reads.into_iter().enumerate() {
            match Request::Read(read).admit(store, &mut self.tokens, now, 0) {
                Ok(Work::Read(read)) if check_responsive(read.chunk.disk()).is_ok() => {
                    by_disk.entry(store.disk_index(&read.chunk)).or_default().push((position, read));
                }
                Err(error @ CallError::Chunk { cause: ChunkCause::TokenInvalid, .. }) => return Err(error),
                _ => {}
            }
        }
        let collected = Arc::new(GroupReply { chunks, outbox: Arc::clone(&self.outbox), in_flight });
        for (disk, reads) in by_disk {
            let service = Arc::clone(&self.service);
            let collected = Arc::clone(&collected);
            let Some(owner) = reads.first().map(|(_, read)| read.owner) else { continue };
            // If the disk has stopped, its reads keep their empty entries.
            drop(self.run_on_disk(Some(disk), owner, move || {
                for (position, read) in reads {
                    let chunk = execute(&service, &read).unwrap_or_default();
                    collected.chunks.lock()[position] = chunk;
                }
            }));
        }
        Ok(())
    }
}

fn execute(service: &Service, read: &Read) -> Result<pb::ChunkData, CallError> {
    let buffers = &service.pool(&read.chunk).ok_or_else(stopping)?.read_buffers;
    let (reply, bytes) = split_result(read.execute(&service.store, service.clock.monotonic(), buffers)?);
    let data = match bytes {
        ReadBytes::Nothing => Vec::new(),
        ReadBytes::Memory { buffer, from, length } => buffer[from..from + length].to_vec(),
        ReadBytes::File(bytes) => {
            let mut data = vec![0; bytes.length];
            bytes.file.read_exact_at(&mut data, bytes.offset).map_err(|source| bytes.failed(source))?;
            data
        }
    };
    service.rpc_metrics.byte_counters().sent(data.len());
    Ok(pb::ChunkData { read: Some(reply), data: data.into() })
}
