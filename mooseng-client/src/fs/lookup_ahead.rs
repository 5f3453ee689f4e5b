//! Prefetches directory entries for programs that look up many files (`git status`, a build, a backup). After a few
//! single lookups in a directory, a page of its listing is fetched. Pure.
//!
//! A program that creates files looks up names that do not exist. Once the listing is complete, these lookups need no
//! request.

use std::collections::HashMap;
use std::time::Duration;

use mooseng_types::InodeId;

/// Maximum number of tracked directories; on overflow all are dropped.
const DIRECTORIES_MAX: usize = 1 << 12;
/// Lookups before prefetching starts. One means nothing; the second may start a series.
const ASKED_MIN: u32 = 2;
/// Entries that may be prefetched per lookup request. An entry costs a small fraction of a request, which is mostly
/// round-trip time.
const FOR_A_QUESTION: u32 = 24;
/// Entries that may be prefetched per cache hit, because such a program is likely to continue.
const FOR_A_HIT: u32 = 2;
/// Entries that may be prefetched per negative lookup, if that completes the listing.
const FOR_AN_ABSENT: u64 = 256;
/// Entries fetched at once.
const PAGE_MAX: u32 = 1024;
/// The page size for a program that creates files, which does not wait for many pages in a row.
const PAGE_FOR_AN_ABSENT: u32 = 512;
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
pub(crate) struct LookupAhead {
    dirs: HashMap<InodeId, Dir>,
    /// Credit, in entries, for fetching small directories at the first lookup; earned by hits on prefetched entries.
    credit: u32,
}

#[derive(Debug)]
struct Dir {
    /// When the prefetched entries expire.
    until: Duration,
    asked: u32,
    absent: u32,
    hits: u32,
    fetched: u32,
    /// The cookie of the next page; `None` during a fetch and after the end.
    cookie: Option<u64>,
    /// The lookup count at the last page fetched for negative lookups.
    paged_after: u32,
    /// How many times in a row a complete listing was useless, because other clients change the directory too.
    in_vain: u32,
}

impl Dir {
    fn new(cookie: u64, until: Duration, in_vain: u32) -> Self {
        let cookie = Some(cookie);
        Self { until, asked: 0, absent: 0, hits: 0, fetched: 0, cookie, paged_after: 0, in_vain }
    }

    /// Returns the state to keep once the prefetched entries have expired.
    fn go_on(&self, until: Duration) -> Self {
        let was_whole = self.cookie.is_none();
        let in_vain = if self.hits > self.asked { 0 } else { self.in_vain + u32::from(was_whole) };
        // A program that proceeds in listing order is done with the earlier entries.
        Self::new(self.cookie.unwrap_or(0), until, in_vain)
    }

    /// Returns the next page once the lookups justify it. `names` is the directory's size, if known.
    fn wants(&mut self, names: Option<u64>) -> Option<Wanted> {
        if self.asked < ASKED_MIN {
            return None;
        }
        let for_an_absent = FOR_AN_ABSENT.checked_shr(self.in_vain).unwrap_or(0);
        if names.is_some_and(|names| u64::from(self.absent) * for_an_absent >= names) {
            if self.paged_after == self.asked {
                return None;
            }
            self.paged_after = self.asked;
            return Some(Wanted { cookie: self.cookie.take()?, entries_max: PAGE_FOR_AN_ABSENT });
        }
        let found = self.asked - self.absent;
        let (for_questions, for_hits) = (FOR_A_QUESTION * found, FOR_A_HIT * self.hits);
        let worth = for_questions.saturating_add(for_hits);
        let is_in_vain = self.fetched >= TRIAL && self.hits < found / 4;
        if worth == 0 || worth < 2 * self.fetched || is_in_vain {
            return None;
        }
        let entries_max = (worth - self.fetched).min(PAGE_MAX);
        Some(Wanted { cookie: self.cookie.take()?, entries_max })
    }
}

impl LookupAhead {
    /// Records a cache hit in `dir`.
    pub(crate) fn hit(&mut self, dir: InodeId) {
        if let Some(known) = self.dirs.get_mut(&dir) {
            known.hits = known.hits.saturating_add(1);
            if known.hits <= known.fetched {
                self.credit = (self.credit + FOR_A_HIT).min(CREDIT_MAX);
            }
        }
    }

    /// Returns the page of `dir` worth fetching before the next lookup, to one caller only. `names` is the directory's
    /// size, if known.
    pub(crate) fn wanted(&mut self, dir: InodeId, names: Option<u64>, now: Duration) -> Option<Wanted> {
        let small = names
            .and_then(|names| u32::try_from(names).ok())
            .filter(|names| *names <= SMALL.min(self.credit));
        if let Some(names) =
            small.filter(|_| self.dirs.len() < DIRECTORIES_MAX && !self.dirs.contains_key(&dir))
        {
            self.credit -= names;
            self.dirs.insert(dir, Dir { cookie: None, ..Dir::new(0, now, 0) });
            return Some(Wanted { cookie: 0, entries_max: SMALL });
        }
        self.dirs.get_mut(&dir).filter(|known| now < known.until)?.wants(names)
    }

    /// Records a lookup request in `dir` and whether the name exists. Entries prefetched from now on are valid for
    /// `believed`.
    pub(crate) fn asked(&mut self, dir: InodeId, is_there: bool, now: Duration, believed: Duration) {
        if self.dirs.len() >= DIRECTORIES_MAX {
            self.dirs.clear();
        }
        let known = self.dirs.entry(dir).or_insert_with(|| Dir::new(0, now + believed, 0));
        if now >= known.until {
            *known = known.go_on(now + believed);
        }
        known.asked = known.asked.saturating_add(1);
        known.absent = known.absent.saturating_add(u32::from(!is_there));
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
    const BELIEVED: Duration = Duration::from_secs(1);

    /// Looks up names in sequence in a directory with files numbered from 0. Returns the numbers of requests and of
    /// fetched entries.
    fn look_up(files: u64, is_size_known: bool, order: impl Iterator<Item = u64>) -> (u32, usize) {
        let (mut ahead, mut known, mut is_whole) = (LookupAhead::default(), HashSet::new(), false);
        let (mut questions, mut entries) = (0, 0);
        for file in order {
            if is_whole || known.contains(&file) {
                ahead.hit(DIR);
                continue;
            }
            while let Some(wanted) = ahead.wanted(DIR, is_size_known.then_some(files), MS) {
                assert_eq!(ahead.wanted(DIR, None, MS), None, "one page at a time");
                let to = files.min(wanted.cookie + u64::from(wanted.entries_max));
                let page = wanted.cookie..to;
                (questions, entries) = (questions + 1, entries + page.clone().count());
                ahead.fetched(DIR, page.clone().count(), (to < files).then_some(to), BELIEVED);
                is_whole = to == files;
                known.extend(page);
                if is_whole || known.contains(&file) {
                    break;
                }
            }
            if !is_whole && !known.contains(&file) {
                questions += 1;
                ahead.asked(DIR, file < files, MS, BELIEVED);
            }
        }
        (questions, entries)
    }

    #[test]
    fn who_looks_at_all_files_of_a_directory_asks_seldom_in_whatever_order() {
        let in_order = look_up(3000, false, 0..3000);
        assert!(in_order.0 < 60, "{in_order:?}");
        let mixed = look_up(3000, false, (0..3000).map(|number| number * 1777 % 3000));
        assert!(mixed.0 < 600, "{mixed:?}");
        assert_eq!(look_up(10, false, 0..10), (3, 10), "a small directory comes at once");
    }

    #[test]
    fn who_looks_at_few_files_of_a_large_directory_pays_little_more_than_their_number() {
        assert_eq!(look_up(1 << 20, false, [7].into_iter()), (1, 0));
        let few = (0..5000).map(|number| (1 << 30) + number * 7919);
        let (questions, entries) = look_up(1 << 40, true, few);
        assert!(questions < 5050, "{questions}");
        assert!(entries <= 2 * TRIAL as usize, "{entries}");
    }

    #[test]
    fn who_makes_many_files_in_a_directory_soon_knows_all_that_are_there() {
        let (questions, entries) = look_up(10_000, true, 10_000..12_000);
        assert!(questions < 85 && entries <= 10_000, "{questions} {entries}");
    }

    #[test]
    fn who_makes_files_where_others_do_too_does_not_list_them_again_and_again() {
        let (mut ahead, mut pages, mut in_a_row) = (LookupAhead::default(), Vec::new(), 0);
        for ms in 0..60_000 {
            let (now, mut fetched) = (ms * MS, 0);
            while let Some(wanted) = ahead.wanted(DIR, Some(10_000), now) {
                let to = wanted.cookie + u64::from(wanted.entries_max);
                let entries = wanted.entries_max as usize;
                ahead.fetched(DIR, entries, (to < 10_000).then_some(to), now + BELIEVED);
                pages.push(now);
                fetched += 1;
            }
            in_a_row = fetched.max(in_a_row);
            // Another client has created a file meanwhile.
            ahead.asked(DIR, false, now, BELIEVED);
        }
        assert_eq!(in_a_row, 1, "each question waits for one page at most");
        assert!(pages.len() < 200, "{}", pages.len());
        assert!(pages.last().is_some_and(|last| *last < 20_000 * MS), "{:?}", pages.last());
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut ahead = LookupAhead::default();
        (0..3 * DIRECTORIES_MAX as u64)
            .for_each(|raw| ahead.asked(InodeId::from_raw(raw), true, MS, BELIEVED));
        assert!(ahead.dirs.len() <= DIRECTORIES_MAX);
    }

    #[test]
    fn small_directories_come_at_the_first_question_as_long_as_that_is_of_use() {
        let mut ahead = LookupAhead::default();
        let comes =
            |ahead: &mut LookupAhead, raw| ahead.wanted(InodeId::from_raw(raw), Some(10), MS).is_some();
        assert!(!comes(&mut ahead, 2));
        ahead.asked(DIR, true, MS, BELIEVED);
        ahead.fetched(DIR, 10, None, BELIEVED);
        (0..100).for_each(|_| ahead.hit(DIR));
        assert_eq!([2, 2, 3, 4].map(|raw| comes(&mut ahead, raw)), [true, false, true, false]);
    }
}
