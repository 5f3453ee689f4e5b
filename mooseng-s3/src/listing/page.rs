//! Walks a bucket in the byte order of its keys.

use std::io::{self, ErrorKind};

use mooseng_client::FileSystem;
use mooseng_protocol::s3::NAMES_MAX;
use s3s::s3_error;

use crate::call::Call;
use crate::error::{Result, if_found};
use crate::label::Object;
use crate::tree::{self, KEY_MAX, Place, STAGING};

/// Follows a prefix in a bound that is above all its keys. UTF-8 lacks this byte.
const BEYOND: u8 = 0xff;

pub(super) struct Query<'a> {
    pub(super) prefix: &'a str,
    pub(super) delimiter: &'a str,
    pub(super) after: &'a str,
    pub(super) count: usize,
}

pub(super) struct Page {
    /// The keys with their objects, and the common prefixes, which have `None`.
    pub(super) entries: Vec<(String, Option<Object>)>,
    /// The last entry, if more follow.
    pub(super) next: Option<String>,
}

impl Query<'_> {
    /// Returns the common prefix that stands for a key.
    pub(super) fn group<'k>(&self, key: &'k str) -> Option<&'k str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let at = key.strip_prefix(self.prefix)?.find(self.delimiter)?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    pub(super) fn run(&self, call: &Call, bucket: &str) -> Result<Page> {
        let bucket = call.bucket(bucket)?;
        // The page begins just above `after`, or above its whole common prefix if it has one, and not below `prefix`.
        let from = self
            .group(self.after)
            .map_or_else(|| above(self.after, 0), |group| above(group, BEYOND))
            .max(self.prefix.into());
        let mut walk = Walk { call, query: self, from, entries: Vec::new() };
        // The walk starts in the deepest directory that the prefix names. If that is no valid path, no key matches.
        match &self.prefix[..self.prefix.rfind('/').map_or(0, |at| at + 1)] {
            "" => walk.directory(&bucket, "")?,
            base => Place::new(bucket, base).map_or(Ok(()), |place| walk.start_at(&place, base))?,
        }
        let has_more = walk.is_full();
        walk.entries.truncate(self.count);
        let next = if has_more { walk.entries.last().map(|(key, _)| key.clone()) } else { None };
        Ok(Page { entries: walk.entries, next })
    }
}

/// Appends a byte to form a lower bound. With 0, the bound lies just above `key`; with [`BEYOND`], above all keys that
/// begin with `key`.
fn above(key: &str, last: u8) -> Vec<u8> {
    [key.as_bytes(), &[last]].concat()
}

struct Walk<'a> {
    call: &'a Call,
    query: &'a Query<'a>,
    /// No lower key is wanted any more.
    from: Vec<u8>,
    entries: Vec<(String, Option<Object>)>,
}

impl Walk<'_> {
    /// Whether the walk has one entry beyond the page, which shows that more follow.
    fn is_full(&self) -> bool {
        self.entries.len() > self.query.count
    }

    /// Adds a key, or a common prefix if `object` is `None`, unless the walk has passed it. The walk then continues
    /// above the key, or above all keys with that prefix.
    fn add(&mut self, key: &str, object: Option<Object>) {
        if *key.as_bytes() >= *self.from {
            self.from = above(key, if object.is_some() { 0 } else { BEYOND });
            self.entries.push((key.into(), object));
        }
    }

    fn start_at(&mut self, place: &Place<'_>, base: &str) -> Result<()> {
        if let Some(marker) = place.entry_at_name()?.filter(|object| object.suits(true)) {
            self.add(base, Some(marker));
        }
        match place.parent()? {
            Some(parent) => self.descend(&parent, place.name, base),
            None => Ok(()),
        }
    }

    /// Walks a subdirectory. An unreadable one fails the listing, because omitting it would make a backup incomplete
    /// without notice.
    fn descend(&mut self, parent: &FileSystem, name: &str, base: &str) -> Result<()> {
        match if_found(parent.with_root(name))?.map_or(Ok(()), |directory| self.directory(&directory, base)) {
            Err(error) if error.kind() == Some(ErrorKind::NotFound) => Ok(()),
            Err(error) if error.kind() == Some(ErrorKind::PermissionDenied) => {
                Err(s3_error!(AccessDenied, "The key's user may not list {base:?}.").into())
            }
            done => done,
        }
    }

    /// Returns the lowest name that may hold wanted keys in the directory whose keys begin with `base`. It is empty if
    /// the directory lies wholly above `from`, and `None` if it lies wholly below.
    fn first_name(&self, base: &str) -> Option<&[u8]> {
        let rest: &[u8] = match self.from.strip_prefix(base.as_bytes()) {
            Some(rest) => rest,
            None if *self.from < *base.as_bytes() => &[],
            None => return None,
        };
        Some(rest.split_inclusive(|byte| *byte == b'/').next().unwrap_or_default())
    }

    fn directory(&mut self, directory: &FileSystem, base: &str) -> Result<()> {
        let call = self.call;
        let prefix = self.query.prefix.strip_prefix(base).unwrap_or_default();
        let Some(first) = self.first_name(base) else { return Ok(()) };
        let names = call.shared.directories.names(directory, first)?;
        // Both `take_while` here and `filter` below let an error pass, so that `collect` returns it.
        let mut names = names
            .take_while(|listed| listed.as_ref().ok().is_none_or(|name| name.starts_with(prefix)))
            .fuse();
        while !self.is_full()
            && let Some(first) = self.first_name(base)
        {
            call.check_awaited()?;
            let is_key = |name: &String| {
                name.as_bytes() >= first
                    && base.len() + name.len() <= KEY_MAX
                    && name.trim_end_matches('/') != STAGING
            };
            let wanted = names.by_ref().filter(|listed| listed.as_ref().ok().is_none_or(is_key));
            let batch = wanted
                .take(NAMES_MAX.min(self.query.count + 1 - self.entries.len()))
                .collect::<io::Result<Vec<_>>>()?;
            if batch.is_empty() {
                break;
            }
            let found = Object::describe(directory, batch.iter().map(|name| name.trim_end_matches('/')))?;
            for (name, object) in batch.iter().zip(found) {
                if let Some(object) = object.filter(|object| !object.is_unused() && !self.is_full()) {
                    self.entry(directory, name, &[base, name].concat(), object)?;
                }
            }
        }
        Ok(())
    }

    /// Lists one entry of a directory: as a common prefix if the delimiter groups it, and otherwise as a key, followed
    /// by the keys below it.
    fn entry(&mut self, parent: &FileSystem, name: &str, key: &str, object: Object) -> Result<()> {
        if let Some(group) = self.query.group(key) {
            if *group.as_bytes() >= *self.from
                && tree::may_have_keys(parent, name.trim_end_matches('/'), &object)?
            {
                self.add(group, None);
            }
            return Ok(());
        }
        if object.suits(name.ends_with('/')) {
            self.add(key, Some(object));
        }
        match name.strip_suffix('/') {
            Some(name) => self.descend(parent, name, key),
            None => Ok(()),
        }
    }
}
