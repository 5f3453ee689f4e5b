//! Parts that another server rebuilds and delivers piece by piece (RFC 0024). Each is out of sight until it is whole, like a fetched copy.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_types::{ChunkVersion, Part};

use super::chunk::Chunk;
use super::disk::ChunkDisk;
use super::error::StoreError;
use super::receive::Incoming;

/// Parts that may wait for their next piece. Each has an open file.
const WAITING_MAX: usize = 128;
/// A part whose next piece has not come by then is dropped: its sender has died or given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// What comes with the bytes of a piece.
#[derive(Debug)]
pub(crate) struct DeliveredPiece {
    pub(crate) version: ChunkVersion,
    pub(crate) offset: u64,
    pub(crate) checksums: Vec<u32>,
    pub(crate) is_last: bool,
}

/// The parts that wait for their next piece.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(Mutex<BTreeMap<Part, Arrival>>);

#[derive(Debug)]
struct Arrival {
    chunk: Arc<Chunk>,
    incoming: Incoming,
    version: ChunkVersion,
    heard: Duration,
}

impl Arrivals {
    /// Appends a piece; with the last one the part is durable and in its place. After an error nothing of the delivery is left.
    /// The caller hands in the pieces of one part one after the other.
    pub(crate) fn take(
        &self,
        now: Duration,
        chunk: &Arc<Chunk>,
        piece: &DeliveredPiece,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let taken = self.resume(chunk, piece).and_then(|mut incoming| {
            incoming.append(bytes, &piece.checksums)?;
            if piece.is_last {
                return incoming.publish(piece.version, false);
            }
            let arrival = Arrival { chunk: Arc::clone(chunk), incoming, version: piece.version, heard: now };
            self.lock().insert(chunk.id(), arrival);
            Ok(())
        });
        taken.inspect_err(|_| chunk.give_up_place())
    }

    /// The file that this piece continues or begins.
    fn resume(&self, chunk: &Arc<Chunk>, piece: &DeliveredPiece) -> Result<Incoming, StoreError> {
        let part = chunk.id();
        let before = self.lock().remove(&part);
        if piece.offset > 0 {
            let fits = |it: &Arrival| (it.version, it.incoming.length()) == (piece.version, piece.offset);
            let what = "a delivered piece does not follow the one before";
            return before.filter(fits).map(|it| it.incoming).ok_or(StoreError::Invalid { part, what });
        }
        if self.lock().len() >= WAITING_MAX {
            return Err(StoreError::Busy { part, why: "one of too many deliveries" });
        }
        Incoming::begin(Arc::clone(chunk))
    }

    /// Removes from a disk what has waited for too long, and returns the copies that did not come to be.
    pub(super) fn expire(&self, now: Duration, disk: &Arc<ChunkDisk>) -> Vec<Arc<Chunk>> {
        let is_over =
            |_: &Part, it: &mut Arrival| Arc::ptr_eq(&it.chunk.disk, disk) && now >= it.heard + PATIENCE;
        let over: Vec<_> = self.lock().extract_if(.., is_over).collect();
        over.into_iter().map(|(_, it)| it.chunk).inspect(|chunk| chunk.give_up_place()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Part, Arrival>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
