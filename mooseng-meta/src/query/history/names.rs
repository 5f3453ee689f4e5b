//! Finds the name of an object in its directory. No row records it, so the directory is read, a slice for each request.

use std::collections::BTreeMap;

use mooseng_types::{FileName, InodeId};

use crate::codec::v1::row::decode;
use crate::inode::Dentry;
use crate::key;
use crate::tables::Tables;

/// The directory entries that one request reads.
const ROWS_MAX: u64 = 2048;
/// The memory of the names that were found on the way.
const BYTES_MAX: usize = 4 << 20;
/// What a name takes beside its bytes.
const NAME_BYTES: usize = 80;
/// The searches that are continued. Each reader has one at most.
const SEARCHES_MAX: usize = 64;

/// A search needs another request.
#[derive(Debug)]
pub(super) struct Unfinished;

/// A pass over a directory, which wraps around at its end.
#[derive(Debug)]
struct Search {
    /// The key at which the search continues; empty for the start of the directory.
    from: Vec<u8>,
    /// The rows that the search may still read before it gives up.
    rows_left: u64,
}

/// What the leader keeps between the requests for its history. A name is verified before each use.
#[derive(Debug, Default)]
pub struct NameCache {
    names: BTreeMap<InodeId, FileName>,
    bytes: usize,
    /// By directory and object.
    searches: BTreeMap<(InodeId, InodeId), Search>,
    /// The key at which the last search ended. Programs often change objects in the order of their directory.
    last_key: Vec<u8>,
    /// What the running request may still read.
    rows_left: u64,
}

impl NameCache {
    pub(super) fn begin_request(&mut self) {
        self.rows_left = ROWS_MAX;
    }

    /// Returns an object's name in a directory, if it has one. The `likely` name and the cached one are tried before a
    /// search.
    pub(super) fn find(
        &mut self,
        tables: &Tables,
        (directory, object): (InodeId, InodeId),
        likely: Option<FileName>,
    ) -> Result<Option<FileName>, Unfinished> {
        let is_right =
            |name: &FileName| tables.dentry(directory, name).is_some_and(|dentry| dentry.inode == object);
        if let Some(name) = likely.into_iter().chain(self.names.get(&object).cloned()).find(is_right) {
            return Ok(Some(name));
        }
        let prefix = key::dentries(directory);
        let mut search = self.searches.remove(&(directory, object)).unwrap_or_else(|| Search {
            from: if self.last_key.starts_with(&prefix) { self.last_key.clone() } else { Vec::new() },
            // The margin is for entries that are added meanwhile, and for the steps back to the start.
            rows_left: tables.inode(directory).map_or(0, |row| 2 * row.size + 2),
        });
        while search.rows_left > 0 {
            if self.rows_left == 0 {
                if self.searches.len() >= SEARCHES_MAX {
                    self.searches.pop_first();
                }
                self.searches.insert((directory, object), search);
                return Err(Unfinished);
            }
            if let Some(name) = self.read_on(tables, &prefix, &mut search, object) {
                self.last_key = search.from;
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Continues a search up to the object, the end of the directory or the limit of the request.
    fn read_on(
        &mut self,
        tables: &Tables,
        prefix: &[u8],
        search: &mut Search,
        object: InodeId,
    ) -> Option<FileName> {
        // A scan that reaches the end of the directory leaves `search.from` empty, so the search wraps around.
        let from = std::mem::take(&mut search.from);
        let mut found = None;
        let mut rows = 0;
        tables.rows.scan(prefix, &from, &mut |key, value| {
            let inode = decode::<Dentry>(key, value).inode;
            let name = FileName::parse(key::dentry_name(key)).ok();
            if let Some(name) = &name {
                self.remember(inode, name);
            }
            found = if inode == object { name } else { None };
            rows += 1;
            let goes_on = found.is_none() && rows < self.rows_left;
            if !goes_on {
                search.from = [key, &[0]].concat();
            }
            goes_on
        });
        self.rows_left = self.rows_left.saturating_sub(rows.max(1));
        search.rows_left = search.rows_left.saturating_sub(rows.max(1));
        found
    }

    fn remember(&mut self, object: InodeId, name: &FileName) {
        if self.bytes >= BYTES_MAX {
            (self.names, self.bytes) = Default::default();
        }
        if self.names.insert(object, name.clone()).is_none() {
            self.bytes += NAME_BYTES + name.as_bytes().len();
        }
    }
}
