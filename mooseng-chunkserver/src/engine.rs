//! A single-threaded chunkserver without sockets, driven by the simulator. The caller supplies disks, clocks and
//! network. Requests, commands and master replies are handled as in the real server.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::{Disk, Entropy};
use mooseng_protocol::frame::PAYLOAD_MAX;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkVersion, ClusterId, ReplicaId};
use prost::Message as _;

use crate::control::command::{self, Command};
use crate::control::heartbeat::{Reporter, Topology};
use crate::control::marks::Marks;
use crate::copy_events::CopyEvents;
use crate::identity::mark_disk;
use crate::repair::fetch::Fetch;
use crate::scrub::scrubber::Scrubbers;
use crate::service::admin::{Admin, AdminReply};
use crate::service::request::{Read, Request, Tokens, Work};
use crate::store::{ContainerLimits, DiskState, PackedData, ReadBytes, Store};
use crate::time::Now;
use mooseng_env::BufferPool;

/// The duration of a scrub pass.
const SCRUB_PERIOD: Duration = Duration::from_secs(7 * 86_400);
/// Pieces verified per housekeeping round, so that other work can interleave.
const PIECES_PER_ROUND: usize = 256;

/// Changed chunk ranges that trigger a rewrite of a disk's catalogue. A busy server waits for more.
const RANGES_CHANGED_MIN: usize = 1;

/// Containers are small, so that short runs fill and compact them.
const CONTAINER_LIMITS: ContainerLimits =
    ContainerLimits { container_bytes: 128 << 10, step_bytes: 64 << 10, waste_min: 4 << 10 };
/// Steps of compaction per disk and housekeeping round.
const COMPACTIONS_PER_ROUND: usize = 4;

/// The result of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BytesRead {
    /// The copy's version.
    pub version: u32,
    /// The copy's length in bytes.
    pub copy_length: u64,
    /// The offset of the bytes in the chunk.
    pub offset: u64,
    /// The checksums of their sections.
    pub checksums: Vec<u32>,
    /// The bytes.
    pub bytes: Vec<u8>,
}

/// A chunkserver's logic and disks.
#[derive(Debug)]
pub struct ChunkEngine {
    reporter: Reporter,
    buffers: Arc<BufferPool>,
}

impl ChunkEngine {
    /// Opens the store on `disks`, marking new disks and running crash recovery. Fails on a disk error.
    pub fn open(
        disks: Vec<(Arc<dyn Disk>, PathBuf)>,
        cluster: ClusterId,
        entropy: &dyn Entropy,
        uuid: [u8; 16],
        address: String,
    ) -> io::Result<Self> {
        for (disk, root) in &disks {
            disk.create_dir_all(root)?;
            mark_disk(&**disk, entropy, root, cluster, ClusterId::from_bytes(uuid))
                .map_err(io::Error::other)?;
        }
        let events = Arc::<CopyEvents>::default();
        let store = Arc::new(Store::open(disks, cluster, 0, Arc::clone(&events))?);
        store.limit_containers(CONTAINER_LIMITS);
        let scrubbers = Arc::new(Scrubbers::new(&store, Some(SCRUB_PERIOD)));
        let reporter = Reporter {
            store,
            events,
            scrubbers,
            uuid,
            name: address.clone(),
            topology: Topology::default(),
            address,
            number: AtomicU32::new(0),
            marks: Marks::default(),
            rpc_metrics: Arc::default(),
        };
        Ok(Self { reporter, buffers: BufferPool::new(PAYLOAD_MAX) })
    }

    /// Executes the local side of a request. Returns the data for a read.
    pub fn serve(
        &self,
        now: Now,
        tokens: &mut Tokens,
        request: &Request,
        payload: &[u8],
    ) -> Result<Option<BytesRead>, CallError> {
        let store = &self.reporter.store;
        match request.admit(store, tokens, now.unix_s, payload.len())? {
            Work::Change(change) => change.execute(store, now.mono, payload).map(|()| None),
            Work::Read(read) => self.read(now, &read).map(Some),
        }
    }

    fn read(&self, now: Now, read: &Read) -> Result<BytesRead, CallError> {
        let result = read.execute(&self.reporter.store, now.mono, &self.buffers)?;
        let bytes = match result.bytes {
            ReadBytes::Nothing => Vec::new(),
            ReadBytes::Memory { buffer, from, length } => buffer[from..from + length].to_vec(),
            ReadBytes::File(file) => {
                let mut bytes = vec![0; file.length];
                match file.file.read_exact_at(&mut bytes, file.offset) {
                    Ok(()) => bytes,
                    Err(source) => return Err(file.failed(source).into()),
                }
            }
        };
        Ok(BytesRead {
            version: result.version.raw(),
            copy_length: result.copy_length,
            offset: result.offset,
            checksums: result.checksums,
            bytes,
        })
    }

    /// Executes a command pushed by a master. Returns a fetch for the caller to drive, if one is needed.
    pub fn execute_command(&self, now: Now, kind: u16, body: &Bytes) -> Option<Fetch> {
        let Reporter { store, events, .. } = &self.reporter;
        match Command::decode(kind, body)? {
            Command::Delete(replicas) => {
                command::delete_all(store, events, &replicas);
                None
            }
            Command::Quarantine(copies, keep_s) => {
                let until_unix_s = now.unix_s.saturating_add(keep_s);
                command::quarantine_all(store, events, &copies, until_unix_s);
                None
            }
            Command::Reconcile(copy) => {
                command::reconcile(store, events, &copy, now.mono);
                None
            }
            Command::Measure(copy, opened) => {
                command::measure(store, events, copy, opened);
                None
            }
            Command::Void(voiding) => {
                store.voided_tokens.set(voiding);
                None
            }
            Command::Describe(shards) => {
                command::describe_all(store, events, &shards);
                None
            }
            Command::Verify(replicas) => {
                for replica in replicas {
                    command::verify(store, events, &self.reporter.scrubbers, replica);
                }
                None
            }
            Command::Copy(replica, command) => Fetch::begin(store, events, replica, *command, now.unix_s)
                .unwrap_or_else(|error| {
                    tracing::warn!(%error, "failed to fetch a copy; the leader will schedule it again");
                    None
                }),
        }
    }

    /// Lists the copies: id, version, and whether in doubt.
    #[must_use]
    pub fn copies(&self) -> Vec<(ReplicaId, ChunkVersion, bool)> {
        self.reporter
            .store
            .list()
            .into_iter()
            .map(|copy| (copy.replica, copy.version, copy.in_doubt))
            .collect()
    }

    /// Locates the data of the copies that are in containers.
    #[must_use]
    pub fn packed_copies(&self) -> Vec<PackedData> {
        self.reporter.store.packed_data()
    }

    /// Returns the bytes that compaction has moved since the store was opened.
    #[must_use]
    pub fn compacted_bytes(&self) -> u64 {
        self.reporter.store.disks().iter().map(|disk| disk.pack_totals().compacted_bytes).sum()
    }

    /// Starts or stops draining a disk. Disks are numbered from 0.
    pub fn drain_disk(&self, number: usize, drains: bool) {
        let store = &self.reporter.store;
        if let Some(disk) = store.disks().get(number) {
            store.set_disk_state(disk, if drains { DiskState::Draining } else { DiskState::ReadWrite });
        }
    }

    /// Returns the number of copies on a disk.
    #[must_use]
    pub fn copies_on_disk(&self, number: usize) -> u64 {
        self.reporter.store.disks().get(number).map_or(0, |disk| disk.copies())
    }

    /// Returns the source of reports to the masters.
    #[must_use]
    pub fn reporter(&self) -> &Reporter {
        &self.reporter
    }

    /// Executes an admin request and returns the reply body.
    pub fn administer(&self, now: Now, kind: u16, body: &Bytes) -> Result<Bytes, CallError> {
        let Some(admin) = Admin::decode(kind, body) else {
            return Err(CallError::Rejected {
                message: format!("a chunkserver does not support request kind {kind:#x}"),
            });
        };
        Ok(match admin?.execute(&self.reporter.store, &self.reporter.scrubbers, now)? {
            AdminReply::List(list) => list.encode_to_vec().into(),
            AdminReply::Measured(total) => total.encode_to_vec().into(),
            AdminReply::Done => Bytes::new(),
        })
    }

    /// Shuts down cleanly: marks every copy clean and saves the state for the next start. The engine must not be used
    /// afterwards.
    pub fn close(&self, now: Now) {
        self.reporter.store.close(now.mono);
    }

    /// Probes the disks, compacts containers, scrubs copies, and marks copies clean that have not been written for `idle`.
    pub fn run_housekeeping(&self, now: Now, idle: Duration) {
        let store = &self.reporter.store;
        for disk in store.disks().iter().filter(|disk| !disk.failed()) {
            disk.probe();
            disk.space().purge_quarantine(disk.expiry_time(now));
            for _ in 0..COMPACTIONS_PER_ROUND {
                let has_more = store.compact(disk, now.mono);
                if !has_more {
                    break;
                }
            }
        }
        for disk in store.disks().iter() {
            store.expire_deliveries(now.mono, disk);
        }
        for scrubber in self.reporter.scrubbers.iter() {
            for _ in 0..PIECES_PER_ROUND {
                let has_more = scrubber.step(store, &self.reporter.events, now);
                if !has_more {
                    break;
                }
            }
        }
        for disk in store.disks().iter() {
            store.renew_catalogue(disk, RANGES_CHANGED_MIN);
        }
        store.report_failed_disks();
        let mut chunks = store.idle_chunks(now.mono, idle);
        chunks.sort_by_key(|chunk| chunk.id());
        for chunk in chunks {
            if let Err(error) = chunk.clean_if_idle(now.mono, idle) {
                tracing::warn!(%error, "failed to mark a copy clean; it stays dirty");
            }
        }
    }
}
