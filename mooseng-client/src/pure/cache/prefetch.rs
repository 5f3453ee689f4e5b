//! Prefetches directory entries for programs that look up many files (`git status`, a build, a backup). After a few
//! single lookups in a directory, a page of its listing is fetched. Pure.
//!
//! A program that creates files looks up names that do not exist. Once the listing is complete, these lookups need no
//! request.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_types::InodeId;

use crate::pure::eviction::EvictionFilter;

/// Maximum number of tracked directories.
const DIRECTORIES_MAX: usize = 1 << 12;
/// Lookups before prefetching starts. One means nothing; the second may start a series.
const LOOKUPS_MIN: u32 = 2;
/// Entries that may be prefetched per lookup request. An entry costs a small fraction of a request, which is mostly
/// round-trip time.
const ENTRIES_PER_LOOKUP: u32 = 24;
/// Entries that may be prefetched per cache hit, because such a program is likely to continue.
const ENTRIES_PER_HIT: u32 = 2;
/// Entries that may be prefetched per negative lookup, if that completes the listing.
const ENTRIES_PER_MISS: u64 = 256;
/// Entries fetched at once.
const PAGE_MAX: u32 = 1024;
/// The page size for a program that creates files, which does not wait for many pages in a row.
const PAGE_AFTER_MISS: u32 = 512;
/// Beyond this many entries, prefetching continues only if they were useful.
const TRIAL: u32 = 8192;
/// During a tree walk, a directory with at most this many names is fetched at the first lookup.
const SMALL: u32 = 64;
/// Maximum number of entries that may be wasted that way.
const CREDIT_MAX: u32 = 1024;

/// A page of a directory that is worth fetching.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Wanted {
    /// Where the page begins: after this cookie.
    pub(crate) cookie: u64,
    pub(crate) entries_max: u32,
}

/// Recent lookup statistics per directory.
#[derive(Debug, Default)]
pub(crate) struct DirPrefetch {
    dirs: HashMap<InodeId, Dir>,
    /// Credit, in entries, for fetching small directories at the first lookup; earned by hits on prefetched entries.
    credit: u32,
}

#[derive(Debug)]
struct Dir {
    /// When the prefetched entries expire.
    until: Duration,
    /// The lookups that needed a request, and how many of them found no such name.
    lookups: u32,
    absent: u32,
    hits: u32,
    fetched: u32,
    /// The cookie of the next page; `None` during a fetch and after the end.
    cookie: Option<u64>,
    /// The lookup count at the last page fetched for negative lookups.
    paged_after: u32,
    /// How many times in a row a complete listing was useless, because other clients change the directory too.
    wasted: u32,
}

impl Dir {
    fn new(cookie: u64, until: Duration, wasted: u32) -> Self {
        let cookie = Some(cookie);
        Self { until, lookups: 0, absent: 0, hits: 0, fetched: 0, cookie, paged_after: 0, wasted }
    }

    /// Returns the state to keep once the prefetched entries have expired.
    fn resume(&self, until: Duration) -> Self {
        let was_complete = self.cookie.is_none();
        let wasted = if self.hits > self.lookups { 0 } else { self.wasted + u32::from(was_complete) };
        // A program that proceeds in listing order is done with the earlier entries.
        Self::new(self.cookie.unwrap_or(0), until, wasted)
    }

    /// Returns the next page once the lookups justify it. `names` is the directory's size, if known.
    fn wants(&mut self, names: Option<u64>) -> Option<Wanted> {
        if self.lookups < LOOKUPS_MIN {
            return None;
        }
        // Each useless listing halves what a negative lookup justifies.
        let per_miss = ENTRIES_PER_MISS.checked_shr(self.wasted).unwrap_or(0);
        // The negative lookups justify the whole listing. It is fetched at one page per lookup.
        if names.is_some_and(|names| u64::from(self.absent) * per_miss >= names) {
            if self.paged_after == self.lookups {
                return None;
            }
            self.paged_after = self.lookups;
            return Some(Wanted { cookie: self.cookie.take()?, entries_max: PAGE_AFTER_MISS });
        }
        // `worth` is the number of entries that the successful lookups and the hits justify. The next page is due once
        // that is at least twice the number fetched so far.
        let found = self.lookups - self.absent;
        let for_lookups = ENTRIES_PER_LOOKUP * found;
        let for_hits = ENTRIES_PER_HIT * self.hits;
        let worth = for_lookups.saturating_add(for_hits);
        let is_wasted = self.fetched >= TRIAL && self.hits < found / 4;
        if worth == 0 || worth < 2 * self.fetched || is_wasted {
            return None;
        }
        let entries_max = (worth - self.fetched).min(PAGE_MAX);
        Some(Wanted { cookie: self.cookie.take()?, entries_max })
    }
}

impl DirPrefetch {
    /// Records a cache hit in `dir`.
    pub(crate) fn hit(&mut self, dir: InodeId) {
        if let Some(known) = self.dirs.get_mut(&dir) {
            known.hits = known.hits.saturating_add(1);
            if known.hits <= known.fetched {
                self.credit = (self.credit + ENTRIES_PER_HIT).min(CREDIT_MAX);
            }
        }
    }

    /// Returns the page of `dir` worth fetching before the next lookup, to one caller only. `names` is the directory's
    /// size, if known.
    pub(crate) fn wanted(&mut self, dir: InodeId, names: Option<u64>, now: Duration) -> Option<Wanted> {
        let small = names
            .and_then(|names| u32::try_from(names).ok())
            .filter(|names| *names <= SMALL.min(self.credit));
        if let Some(names) = small
            && self.dirs.len() < DIRECTORIES_MAX
            && !self.dirs.contains_key(&dir)
        {
            self.credit -= names;
            self.dirs.insert(dir, Dir { cookie: None, ..Dir::new(0, now, 0) });
            return Some(Wanted { cookie: 0, entries_max: SMALL });
        }
        self.dirs.get_mut(&dir).filter(|known| now < known.until)?.wants(names)
    }

    /// Records a lookup request in `dir` and whether the name exists. Entries prefetched from now on are valid for
    /// `cache_ttl`.
    pub(crate) fn record_lookup(&mut self, dir: InodeId, exists: bool, now: Duration, cache_ttl: Duration) {
        if self.dirs.len() >= DIRECTORIES_MAX {
            let mut filter = EvictionFilter::default();
            self.dirs.retain(|_, _| filter.keeps());
        }
        let known = self.dirs.entry(dir).or_insert_with(|| Dir::new(0, now + cache_ttl, 0));
        if now >= known.until {
            *known = known.resume(now + cache_ttl);
        }
        known.lookups = known.lookups.saturating_add(1);
        known.absent = known.absent.saturating_add(u32::from(!exists));
    }

    /// Records a fetched page: its entry count, the cookie of the next page if any, and its expiry.
    pub(crate) fn fetched(&mut self, dir: InodeId, entries: usize, next: Option<u64>, until: Duration) {
        let Some(known) = self.dirs.get_mut(&dir) else { return };
        known.until = known.until.max(until);
        known.fetched = known.fetched.saturating_add(u32::try_from(entries).unwrap_or(u32::MAX));
        known.cookie = next;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const DIR: InodeId = InodeId::from_raw(1);
    const MS: Duration = Duration::from_millis(1);
    const CACHE_TTL: Duration = Duration::from_secs(1);

    /// Looks up names in sequence in a directory with files numbered from 0. Returns the numbers of requests and of
    /// fetched entries.
    fn look_up(files: u64, is_size_known: bool, order: impl Iterator<Item = u64>) -> (u32, usize) {
        let mut ahead = DirPrefetch::default();
        let mut known = HashSet::new();
        let mut is_complete = false;
        let mut requests = 0;
        let mut entries = 0;
        for file in order {
            if is_complete || known.contains(&file) {
                ahead.hit(DIR);
                continue;
            }
            while let Some(wanted) = ahead.wanted(DIR, is_size_known.then_some(files), MS) {
                assert_eq!(ahead.wanted(DIR, None, MS), None, "one page at a time");
                let to = files.min(wanted.cookie + u64::from(wanted.entries_max));
                let page = wanted.cookie..to;
                requests += 1;
                entries += page.clone().count();
                ahead.fetched(DIR, page.clone().count(), (to < files).then_some(to), CACHE_TTL);
                is_complete = to == files;
                known.extend(page);
                if is_complete || known.contains(&file) {
                    break;
                }
            }
            if !is_complete && !known.contains(&file) {
                requests += 1;
                ahead.record_lookup(DIR, file < files, MS, CACHE_TTL);
            }
        }
        (requests, entries)
    }

    #[test]
    fn full_scan_needs_few_requests_in_any_order() {
        let in_order = look_up(3000, false, 0..3000);
        assert!(in_order.0 < 60, "{in_order:?}");
        let mixed = look_up(3000, false, (0..3000).map(|number| number * 1777 % 3000));
        assert!(mixed.0 < 600, "{mixed:?}");
        assert_eq!(look_up(10, false, 0..10), (3, 10), "a small directory comes at once");
    }

    #[test]
    fn sparse_lookups_prefetch_little() {
        assert_eq!(look_up(1 << 20, false, [7].into_iter()), (1, 0));
        let few = (0..5000).map(|number| (1 << 30) + number * 7919);
        let (requests, entries) = look_up(1 << 40, true, few);
        assert!(requests < 5050, "{requests}");
        assert!(entries <= 2 * TRIAL as usize, "{entries}");
    }

    #[test]
    fn repeated_creates_complete_the_listing() {
        let (requests, entries) = look_up(10_000, true, 10_000..12_000);
        assert!(requests < 85 && entries <= 10_000, "{requests} {entries}");
    }

    #[test]
    fn contended_directory_is_not_listed_repeatedly() {
        let mut ahead = DirPrefetch::default();
        let mut pages = Vec::new();
        let mut in_a_row = 0;
        for ms in 0..60_000 {
            let now = ms * MS;
            let mut fetched = 0;
            while let Some(wanted) = ahead.wanted(DIR, Some(10_000), now) {
                let to = wanted.cookie + u64::from(wanted.entries_max);
                let entries = wanted.entries_max as usize;
                ahead.fetched(DIR, entries, (to < 10_000).then_some(to), now + CACHE_TTL);
                pages.push(now);
                fetched += 1;
            }
            in_a_row = fetched.max(in_a_row);
            // Another client has created a file meanwhile.
            ahead.record_lookup(DIR, false, now, CACHE_TTL);
        }
        assert_eq!(in_a_row, 1, "each lookup waits for at most one page");
        assert!(pages.len() < 200, "{}", pages.len());
        assert!(pages.last().is_some_and(|last| *last < 20_000 * MS), "{:?}", pages.last());
    }

    #[test]
    fn tracked_directories_are_bounded() {
        let mut ahead = DirPrefetch::default();
        for raw in 0..3 * DIRECTORIES_MAX as u64 {
            ahead.record_lookup(InodeId::from_raw(raw), true, MS, CACHE_TTL);
        }
        assert!(ahead.dirs.len() <= DIRECTORIES_MAX);
    }

    #[test]
    fn small_directories_are_prefetched_while_useful() {
        let mut ahead = DirPrefetch::default();
        let comes =
            |ahead: &mut DirPrefetch, raw| ahead.wanted(InodeId::from_raw(raw), Some(10), MS).is_some();
        assert!(!comes(&mut ahead, 2));
        ahead.record_lookup(DIR, true, MS, CACHE_TTL);
        ahead.fetched(DIR, 10, None, CACHE_TTL);
        for _ in 0..100 {
            ahead.hit(DIR);
        }
        assert_eq!([2, 2, 3, 4].map(|raw| comes(&mut ahead, raw)), [true, false, true, false]);
    }
}
