//! A simulated chunkserver machine: the production logic and chunk store, on a disk that can lose power. Sockets and
//! threads belong to the runtime and are left out; this module carries requests and replies in their place.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mooseng_chunkserver::sidecar::Header;
use mooseng_chunkserver::{BytesRead, ChunkEngine, Completion, Now, PackedData, Request, Tokens};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_types::{ChunkCause, ReplicaId};

use crate::bug::Bug;
use crate::clock::MachineClock;
use crate::config::{CLUSTER, SECRET};
use crate::disk::{FusedDisk, SparseData, flip_bit_at};
use crate::entropy::{Rng, SeededEntropy};
use crate::invariants::{CopyOnDisk, kill_keeps_copies};
use crate::task::ChunkRequest;

/// Capacity of a server's disk, unless a fault fills it.
const CAPACITY: u64 = 4 << 30;
/// At least this many bytes before a packed copy's data belong to its record.
const RECORD_HEADER_MIN: u64 = 24;
/// Idle time after which a dirty copy is made clean.
const IDLE: Duration = Duration::from_millis(700);

/// The recipient of a reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Requester {
    Task { task: u64, call: u64 },
    Server { index: u32, incarnation: u64, call: u64 },
}

/// A request that was forwarded to the next server in the chain.
#[derive(Debug)]
pub(crate) struct Forwarded {
    pub(crate) requester: Requester,
    pub(crate) completion: Completion,
    pub(crate) next: u32,
}

/// The machine.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) index: u32,
    /// Shared with the machine's tasks.
    pub(crate) clock: Rc<RefCell<MachineClock>>,
    pub(crate) disk: FusedDisk,
    /// Whether the second disk is being drained.
    drains_disk: bool,
    pub(crate) incarnation: u64,
    pub(crate) engine: Option<Rc<ChunkEngine>>,
    pub(crate) forwarded: BTreeMap<u64, Forwarded>,
    /// Tasks that end with the process.
    pub(crate) links: Vec<u64>,
    pub(crate) rng: Rng,
    /// The server rejects requests until this time.
    pub(crate) busy_until: Duration,
    tokens: RefCell<Tokens>,
    /// The copies that it held when it was killed, as long as no other fault has hit the machine.
    copies_at_kill: Option<Vec<CopyOnDisk>>,
    /// The replicas with bit rot.
    pub(crate) corrupted: Vec<ReplicaId>,
    /// Whether its disk had space for a note when the process started.
    had_space: bool,
    bug: Option<Bug>,
}

pub(crate) fn address(index: u32) -> String {
    format!("s{index}")
}

pub(crate) fn index_of(address: &str) -> Option<u32> {
    address.strip_prefix('s')?.parse().ok()
}

/// Reads a machine's clocks.
pub(crate) fn now(clock: &RefCell<MachineClock>, time: Duration) -> Now {
    let clock = clock.borrow();
    Now { mono: clock.now(time).mono, unix_s: clock.unix_seconds(time) }
}

impl Server {
    pub(crate) fn new(index: u32, two_disks: bool, rng: &mut Rng, bug: Option<Bug>) -> Self {
        let disk = FusedDisk::new(CAPACITY);
        Self {
            index,
            clock: Rc::new(RefCell::new(MachineClock::new(rng))),
            disk: if two_disks { disk.with_second() } else { disk },
            drains_disk: false,
            incarnation: 0,
            engine: None,
            forwarded: BTreeMap::new(),
            links: Vec::new(),
            rng: rng.fork(),
            busy_until: Duration::ZERO,
            tokens: RefCell::new(Tokens::new(TokenKey::new(&SECRET))),
            copies_at_kill: None,
            corrupted: Vec::new(),
            had_space: false,
            bug,
        }
    }

    /// Starts the process. Returns `Ok(false)` if the machine lost power during startup.
    pub(crate) fn start(&mut self) -> Result<bool, String> {
        self.incarnation += 1;
        let disk: Arc<dyn mooseng_env::Disk> = Arc::new(self.disk.clone());
        let disks: Vec<_> =
            self.disk.roots().iter().map(|root| (Arc::clone(&disk), PathBuf::from(root))).collect();
        let uuid = [u8::try_from(self.index).unwrap_or(0) + 1; 16];
        let entropy = SeededEntropy::shared(self.rng.fork());
        match self.bug {
            Some(Bug::TrustDamage) => self.disk.make_all_dirty(),
            Some(Bug::LoseCreateIntents) => self.disk.remove_create_intents(),
            Some(Bug::HideLosses) => self.disk.hide_losses(),
            _ => {}
        }
        let open = || ChunkEngine::open(disks.clone(), CLUSTER, &*entropy, uuid, address(self.index));
        let mut opened = open();
        if self.bug == Some(Bug::RecreateDamagedCopy) && opened.is_ok() {
            self.disk.remove_damage_records();
            opened = open();
        }
        match opened {
            _ if self.disk.blown() => {
                self.copies_at_kill = None;
                Ok(false)
            }
            Ok(engine) => {
                self.had_space = !self.disk.is_full();
                if self.drains_disk {
                    engine.drain_disk(1, true);
                }
                self.engine = Some(Rc::new(engine));
                Ok(true)
            }
            Err(error) => Err(format!("server {} cannot open its disk: {error}", self.index)),
        }
    }

    /// Replaces all disks, or only the second, with empty ones.
    pub(crate) fn lose_disks(&mut self, only_second: bool) {
        let two = self.disk.roots().len() > 1;
        let first = if two && only_second { self.disk.clone() } else { FusedDisk::new(CAPACITY) };
        self.disk = if two { first.with_second() } else { first };
        (self.copies_at_kill, self.drains_disk) = (None, false);
    }

    /// Starts or cancels draining the second disk, as an operator would. Returns whether it is draining, or `None` if
    /// there is no second disk.
    pub(crate) fn drain_disk(&mut self) -> Option<bool> {
        let engine = self.engine.as_ref().filter(|_| self.disk.roots().len() > 1)?;
        self.drains_disk = !self.drains_disk;
        engine.drain_disk(1, self.drains_disk);
        Some(self.drains_disk)
    }

    /// Returns the number of copies on a draining disk.
    pub(crate) fn copies_to_drain(&self) -> u64 {
        let engine = self.engine.as_ref().filter(|_| self.drains_disk);
        engine.map_or(0, |engine| engine.copies_on_disk(1))
    }

    /// Shuts the engine down cleanly; [`Self::stop`] must follow.
    pub(crate) fn close(&self, time: Duration) {
        if let Some(engine) = &self.engine {
            engine.close(now(&self.clock, time));
        }
    }

    /// Ends the process. With `keeps_data`, nothing that it has written is lost.
    pub(crate) fn stop(&mut self, keeps_data: bool) -> bool {
        self.forwarded.clear();
        let Some(engine) = self.engine.take() else { return false };
        self.copies_at_kill = (keeps_data && self.had_space).then(|| engine.copies());
        true
    }

    /// Returns the losses caused by the last kill.
    pub(crate) fn losses(&mut self) -> Vec<String> {
        // Bit rot may have damaged copies since the kill.
        let (copies_at_kill, engine) =
            (self.copies_at_kill.take().filter(|_| self.corrupted.is_empty()), self.engine.as_ref());
        copies_at_kill
            .zip(engine)
            .map(|(copies_at_kill, engine)| kill_keeps_copies(&copies_at_kill, &engine.copies()))
            .unwrap_or_default()
    }

    /// Runs disk housekeeping and makes idle copies clean.
    pub(crate) fn housekeeping(&self, time: Duration) {
        if let Some(engine) = &self.engine {
            let skips = self.bug == Some(Bug::CompactUnsynced);
            self.disk
                .skipping_container_syncs(skips, || engine.run_housekeeping(now(&self.clock, time), IDLE));
        }
    }

    /// Serves a request on this server only. Returns `None` if the process is not running.
    pub(crate) fn serve(
        &self,
        time: Duration,
        request: &ChunkRequest,
    ) -> Option<Result<Option<BytesRead>, CallError>> {
        let engine = self.engine.as_ref()?;
        if time < self.busy_until {
            let message = "too many requests at once".to_owned();
            return Some(Err(CallError::Chunk { server: None, cause: ChunkCause::Busy, message }));
        }
        let now = now(&self.clock, time);
        let tokens = &mut *self.tokens.borrow_mut();
        if self.bug != Some(Bug::SkipDataSync) {
            let skips = self.bug == Some(Bug::AckPackedUnsynced);
            let serve = || engine.serve(now, tokens, &request.what, &request.payload);
            return Some(self.disk.skipping_container_syncs(skips, serve));
        }
        let unsynced = match request.what.clone() {
            Request::Sync(_) => return Some(Ok(None)),
            Request::Write(write) => Request::Write(pb::WriteChunkRequest { sync: false, ..write }),
            Request::Extents(write) => Request::Extents(pb::WriteExtentsRequest { sync: false, ..write }),
            other => other,
        };
        Some(engine.serve(now, tokens, &unsynced, &request.payload))
    }

    /// Returns the bytes that the running process has moved between containers.
    pub(crate) fn compacted_bytes(&self) -> u64 {
        self.engine.as_ref().map_or(0, |engine| engine.compacted_bytes())
    }

    /// Returns the copies in the containers of a running server, in the order of their ids.
    fn packed_copies(&self) -> Vec<PackedData> {
        let mut copies = self.engine.as_ref().map(|engine| engine.packed_copies()).unwrap_or_default();
        copies.sort_by_key(|copy| copy.replica);
        copies
    }

    /// Returns the clean copies with their content. Packed copies are included only while the process runs.
    pub(crate) fn contents(&self) -> Vec<(Header, SparseData)> {
        let read = |copy: PackedData| {
            let length = u32::try_from(copy.range.end - copy.range.start).ok()?;
            let mut bytes = vec![0; length as usize];
            copy.file.read_exact_at(&mut bytes, copy.range.start).ok()?;
            let header = Header {
                part: copy.replica,
                version: copy.version,
                cluster: CLUSTER,
                dirty: false,
                interrupted: false,
                in_doubt: false,
                length,
                table_crc: 0,
            };
            Some((header, vec![(0, bytes)]))
        };
        self.disk.contents().into_iter().chain(self.packed_copies().into_iter().filter_map(read)).collect()
    }

    /// Permanently flips a bit in the data of a clean copy, or else in its sidecar or just before its packed data.
    /// Returns the copy and the position.
    pub(crate) fn flip_bit(&self, rng: &mut Rng, in_data: bool) -> Option<(ReplicaId, String)> {
        let packed = self.packed_copies();
        let Some(copy) = rng.pick(&packed).filter(|_| rng.chance(500)) else {
            return self.disk.flip_bit(rng, in_data);
        };
        let Range { start, end } = copy.range;
        let at =
            if in_data { start + rng.below(end - start) } else { start - 1 - rng.below(RECORD_HEADER_MIN) };
        flip_bit_at(&*copy.file, at, rng)?;
        Some((copy.replica, format!("the container of {} at {at}", copy.replica)))
    }
}
