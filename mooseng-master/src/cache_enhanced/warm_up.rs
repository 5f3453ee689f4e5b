//! Cache warm-up: saves the keys of cached rows to disk, so that the next process can prefetch them at startup.
//! `docs/formats/master-data.md` describes the file.

use std::io;
use std::path::PathBuf;
use std::sync::Weak;

use mooseng_env::{Disk as _, FsDisk};
use mooseng_meta::{MetaStore, Row};

use super::{CachedStore, RowKey};
use crate::cache_config::Table;

const MAGIC: &[u8; 8] = b"MNGHOTR1";
/// The maximum file size in bytes. Further rows are not recorded.
const FILE_MAX: usize = 8 << 20;
/// The number of rows fetched between checks for cancellation.
const AT_ONCE: usize = 64;

/// The warm-up file of a store.
#[derive(Debug)]
pub struct HotRows<S> {
    /// Dropped when a snapshot replaces the store. The new store is recorded from the next start on.
    store: Weak<CachedStore<S>>,
    path: PathBuf,
}

impl<S: MetaStore> HotRows<S> {
    /// Associates the store with a warm-up file.
    #[must_use]
    pub fn new(store: Weak<CachedStore<S>>, path: PathBuf) -> Self {
        Self { store, path }
    }

    /// Prefetches the rows recorded by an earlier process, while `should_continue` returns true. Returns the number of rows
    /// fetched.
    ///
    /// # Errors
    ///
    /// The file cannot be read. A damaged file is treated as absent.
    pub fn load(&self, should_continue: &mut dyn FnMut() -> bool) -> io::Result<usize> {
        let bytes = match FsDisk.read_whole(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            read => read?,
        };
        let Some(keys) = decode(&bytes) else {
            tracing::warn!(path = %self.path.display(), "the cache warm-up file is damaged; starting with a cold cache");
            return Ok(0);
        };
        let mut fetched = 0;
        for keys in keys.chunks(AT_ONCE) {
            let Some(store) = self.store.upgrade() else { break };
            if !should_continue() {
                break;
            }
            fetched += store.fetch(keys);
        }
        Ok(fetched)
    }

    /// Records the rows that are currently cached.
    ///
    /// # Errors
    ///
    /// The file cannot be written; the old file is kept.
    pub fn save(&self) -> io::Result<()> {
        match self.store.upgrade() {
            Some(store) => FsDisk.write_whole(&self.path, &encode(&store.keys())),
            None => Ok(()),
        }
    }
}

impl<S: MetaStore> CachedStore<S> {
    /// Returns as many keys of this store's cached rows as the file can hold, sorted so that the next process reads the
    /// store sequentially.
    fn keys(&self) -> Vec<Box<[u8]>> {
        let mut keys = Vec::new();
        for (table, cache) in Table::ALL.into_iter().zip(&self.cache.0.tables) {
            // A cache may have millions of rows, and no table may take the whole file.
            let mut bytes_left = table.share(FILE_MAX as u64);
            for (RowKey { key, .. }, _) in cache.rows.iter().filter(|(key, _)| key.store == self.number) {
                let Some(left) = bytes_left.checked_sub((size_of::<u16>() + key.len()) as u64) else { break };
                bytes_left = left;
                keys.push(key);
            }
        }
        keys.sort_unstable();
        keys
    }

    /// Reads those of these rows that are not cached, and returns their number. A batch that is being written could
    /// make them stale, so nothing is read during one.
    fn fetch(&self, keys: &[&[u8]]) -> usize {
        let Some(writes) = self.writes() else { return 0 };
        let new = keys.iter().filter(|key| !self.cache.table(key).rows.contains_key(&self.wanted(key)));
        let rows: Vec<(Box<[u8]>, Option<Row>)> =
            new.map(|key| ((*key).into(), self.store.row(key))).collect();
        let fetched = rows.len();
        self.keep_all(writes, rows);
        fetched
    }
}

fn encode(keys: &[Box<[u8]>]) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    for key in keys {
        let Ok(length) = u16::try_from(key.len()) else { continue };
        // The 6 bytes are this key's length field and the CRC that ends the file.
        if bytes.len() + key.len() + 6 > FILE_MAX {
            break;
        }
        bytes.extend(length.to_le_bytes());
        bytes.extend(&key[..]);
    }
    let crc = crc32c::crc32c(&bytes);
    bytes.extend(crc.to_le_bytes());
    bytes
}

/// Decodes the keys, or returns `None` if the file is damaged.
fn decode(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let (content, crc) = bytes.split_last_chunk()?;
    let mut rest = content.strip_prefix(MAGIC)?;
    if crc32c::crc32c(content) != u32::from_le_bytes(*crc) {
        return None;
    }
    let mut keys = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        let (key, after) = after.split_at_checked(u16::from_le_bytes(*length).into())?;
        keys.push(key);
        rest = after;
    }
    rest.is_empty().then_some(keys)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use bytes::Bytes;
    use mooseng_meta::{Batch, MemoryStore, StoreCache as _};

    use super::*;
    use crate::cache_config::CacheConfig;
    use crate::cache_enhanced::RowCache;

    fn keys(keys: &[&[u8]]) -> Vec<Box<[u8]>> {
        keys.iter().map(|key| (*key).into()).collect()
    }

    #[test]
    fn each_table_gets_its_share_of_the_file() {
        let cached = RowCache::new(CacheConfig::new(256 << 20)).wrap(MemoryStore::new());
        for tag in *b"di" {
            for number in 0..10_000u32 {
                cached.keep([&[tag; 1000][..], &number.to_be_bytes()].concat().into(), None);
            }
        }
        let bytes = encode(&cached.keys());
        let saved = decode(&bytes).unwrap();
        let count = |tag| saved.iter().filter(|key| key[0] == tag).count();
        assert_eq!(count(b'd'), count(b'i'));
        assert!(count(b'i') > 2500, "{} inodes were saved", count(b'i'));
    }

    #[test]
    fn warm_up_file_is_stable_and_detects_damage() {
        let bytes = encode(&keys(&[b"i1", b"", b"d22"]));
        assert_eq!(bytes[..8 + 4 + 2 + 5], *b"MNGHOTR1\x02\0i1\0\0\x03\0d22");
        assert_eq!(bytes[19..], crc32c::crc32c(&bytes[..19]).to_le_bytes());
        assert_eq!(decode(&bytes), Some(vec![&b"i1"[..], b"", b"d22"]));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!((decode(&changed), decode(&bytes[..at])), (None, None), "byte {at}");
        }
        let long = vec![0; 40_000].into_boxed_slice();
        assert!(encode(&vec![long; 1000]).len() <= FILE_MAX);
    }

    #[test]
    fn warm_up_restores_cached_rows() {
        let dir = tempfile::tempdir().unwrap();
        let note = || dir.path().join("hot-rows");
        let row = |number: u8| (vec![b'i', number], Some(Bytes::from(vec![number; 9])));
        let batch = Batch { applied_index: 1, rows: (0..200).map(row).collect::<BTreeMap<_, _>>() };
        let process = || {
            let store = MemoryStore::new();
            let cache = RowCache::new(CacheConfig::new(1 << 20));
            store.write(&batch);
            let cached = Arc::new(cache.wrap(store));
            let hot = HotRows::new(Arc::downgrade(&cached), note());
            (cache, cached, hot)
        };
        let (_, cached, hot) = process();
        assert_eq!(hot.load(&mut || true).unwrap(), 0, "there is none yet");
        // The last row is absent, which is also worth caching.
        for number in 100..=200 {
            drop(cached.get(&[b'i', number]));
        }
        hot.save().unwrap();

        let (cache, cached, hot) = process();
        let mut turns = 0;
        let mut once = || std::mem::replace(&mut turns, 1) == 0;
        assert_eq!(hot.load(&mut once).unwrap(), AT_ONCE, "the load is cancelled");
        assert_eq!(hot.load(&mut || true).unwrap(), 101 - AT_ONCE);
        for number in 100..=200 {
            assert_eq!(cached.get(&[b'i', number]).is_some(), number < 200);
        }
        let counts = cache.counts();
        assert_eq!((counts[0].hits, counts[0].misses), (101, 0));
        drop(cached);
        assert!(hot.save().is_ok() && hot.load(&mut || true).unwrap() == 0, "the store is gone");
    }
}
