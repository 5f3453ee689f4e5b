//! A machine that runs a chunkserver: the product's decisions and its chunk store, on a disk that can lose power. Its
//! sockets and threads are edges and stay outside; their part, carrying requests and answers, is played here.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mooseng_chunkserver::{BytesRead, ChunkEngine, Completion, Now, Request, Tokens};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_types::ChunkCause;

use crate::clock::MachineClock;
use crate::disk::FusedDisk;
use crate::entropy::{Rng, SeededEntropy};
use crate::invariants::{CopyOnDisk, outlives};
use crate::master::{CLUSTER, SECRET};
use crate::plant::Plant;
use crate::task::ChunkRequest;

/// Room of a server's disk while it is not full.
const CAPACITY: u64 = 4 << 30;
/// Its directories, as many as it has disks.
pub(crate) const ROOTS: [&str; 2] = ["/chunks", "/more"];
/// A dirty copy that was not written for this long is made clean.
const IDLE: Duration = Duration::from_millis(700);

/// Where an answer goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Asker {
    Task { task: u64, call: u64 },
    Server { index: u32, incarnation: u64, call: u64 },
}

/// A request of which the server behind this one has its part.
#[derive(Debug)]
pub(crate) struct Forwarded {
    pub(crate) asker: Asker,
    pub(crate) completion: Completion,
    pub(crate) next: u32,
}

/// The machine.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) index: u32,
    /// Shared with what runs on the machine.
    pub(crate) clock: Rc<RefCell<MachineClock>>,
    pub(crate) disk: FusedDisk,
    /// The copies of its second disk are to go to others.
    drains_disk: bool,
    pub(crate) incarnation: u64,
    pub(crate) engine: Option<Rc<ChunkEngine>>,
    pub(crate) forwarded: BTreeMap<u64, Forwarded>,
    /// Tasks that end with the process.
    pub(crate) links: Vec<u64>,
    pub(crate) rng: Rng,
    /// Until then it turns requests away.
    pub(crate) busy_until: Duration,
    tokens: RefCell<Tokens>,
    /// What it had when it was killed, while nothing else has happened to its machine.
    had: Option<Vec<CopyOnDisk>>,
    /// Bits have rotted on its disk.
    pub(crate) is_rotten: bool,
    /// Its disk had room for a note when the process began.
    had_room: bool,
    plant: Option<Plant>,
}

pub(crate) fn address(index: u32) -> String {
    format!("s{index}")
}

pub(crate) fn index_of(address: &str) -> Option<u32> {
    address.strip_prefix('s')?.parse().ok()
}

/// What a machine's clocks say.
pub(crate) fn now(clock: &RefCell<MachineClock>, time: Duration) -> Now {
    let clock = clock.borrow();
    Now { mono: clock.now(time).mono, unix_s: clock.unix_seconds(time) }
}

impl Server {
    pub(crate) fn new(index: u32, two_disks: bool, rng: &mut Rng, plant: Option<Plant>) -> Self {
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
            had: None,
            is_rotten: false,
            had_room: false,
            plant,
        }
    }

    /// Starts the process. `Ok(false)`: the power went while it was starting.
    pub(crate) fn start(&mut self) -> Result<bool, String> {
        self.incarnation += 1;
        let disk: Arc<dyn mooseng_env::Disk> = Arc::new(self.disk.clone());
        let disks: Vec<_> =
            self.disk.roots().iter().map(|root| (Arc::clone(&disk), PathBuf::from(root))).collect();
        let uuid = [u8::try_from(self.index).unwrap_or(0) + 1; 16];
        let entropy = SeededEntropy::door(self.rng.fork());
        match self.plant {
            Some(Plant::TrustDamage) => self.disk.make_all_dirty(),
            Some(Plant::ForgetBirths) => self.disk.forget_births(),
            Some(Plant::HideLosses) => self.disk.hide_losses(),
            _ => {}
        }
        let open = || ChunkEngine::open(disks.clone(), CLUSTER, &*entropy, uuid, address(self.index));
        let mut opened = open();
        if self.plant == Some(Plant::CreateAgain) && opened.is_ok() {
            self.disk.forget_damage();
            opened = open();
        }
        match opened {
            _ if self.disk.blown() => {
                self.had = None;
                Ok(false)
            }
            Ok(engine) => {
                self.had_room = !self.disk.is_full();
                if self.drains_disk {
                    engine.drain_disk(1, true);
                }
                self.engine = Some(Rc::new(engine));
                Ok(true)
            }
            Err(error) => Err(format!("server {} cannot open its disk: {error}", self.index)),
        }
    }

    /// There are other disks in the place of its own, empty ones; or one in the place of its second.
    pub(crate) fn lose_disks(&mut self, only_second: bool) {
        let two = self.disk.roots().len() > 1;
        let first = if two && only_second { self.disk.clone() } else { FusedDisk::new(CAPACITY) };
        self.disk = if two { first.with_second() } else { first };
        (self.had, self.drains_disk) = (None, false);
    }

    /// An operator has its second disk drained, or takes that back. Whether it is drained now; `None` if it has none.
    pub(crate) fn drain_disk(&mut self) -> Option<bool> {
        let engine = self.engine.as_ref().filter(|_| self.disk.roots().len() > 1)?;
        self.drains_disk = !self.drains_disk;
        engine.drain_disk(1, self.drains_disk);
        Some(self.drains_disk)
    }

    /// Copies on a disk that is drained.
    pub(crate) fn left_to_drain(&self) -> u64 {
        let engine = self.engine.as_ref().filter(|_| self.drains_disk);
        engine.map_or(0, |engine| engine.copies_on_disk(1))
    }

    /// An operator stops it; [`Self::stop`] comes next.
    pub(crate) fn close(&self, time: Duration) {
        if let Some(engine) = &self.engine {
            engine.close(now(&self.clock, time));
        }
    }

    /// Ends the process. With `all_is_kept`, nothing that it has written is lost.
    pub(crate) fn stop(&mut self, all_is_kept: bool) -> bool {
        self.forwarded.clear();
        let Some(engine) = self.engine.take() else { return false };
        self.had = (all_is_kept && self.had_room).then(|| engine.copies());
        true
    }

    /// What the last kill has cost.
    pub(crate) fn losses(&mut self) -> Vec<String> {
        // Bits may have rotted since.
        let (had, engine) = (self.had.take().filter(|_| !self.is_rotten), self.engine.as_ref());
        had.zip(engine).map(|(had, engine)| outlives(&had, &engine.copies())).unwrap_or_default()
    }

    /// Looks after the disk and makes idle copies clean.
    pub(crate) fn keep_house(&self, time: Duration) {
        if let Some(engine) = &self.engine {
            engine.keep_house(now(&self.clock, time), IDLE);
        }
    }

    /// Does what is asked, on this server only; `None` if there is no process.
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
        if self.plant != Some(Plant::SkipDataSync) {
            return Some(engine.serve(now, tokens, &request.what, &request.payload));
        }
        match request.what.clone() {
            Request::Sync(_) => Some(Ok(None)),
            Request::Write(write) => {
                let unsynced = Request::Write(pb::WriteChunkRequest { sync: false, ..write });
                Some(engine.serve(now, tokens, &unsynced, &request.payload))
            }
            other => Some(engine.serve(now, tokens, &other, &request.payload)),
        }
    }
}
