//! The names of directories in byte order. The masters keep them in the order of a hash.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_client::FileSystem;
use mooseng_client::filesystem::{FileKind, Metadata};
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_types::InodeId;
use mooseng_types::permission::READ;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

/// A directory with more entries is cached.
const SMALL_MAX: u64 = 2000;
/// Directories with more entries are read one at a time.
const MEDIUM_MAX: u64 = 20_000;
const WINDOW_BYTES: usize = 56 << 20;
const CACHE_BYTES: u64 = 64 << 20;
/// A listing that pauses for longer sees all earlier changes again.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The lowest names from some point on that fit into a size. Pure.
#[derive(Default)]
struct Window {
    /// The names, each followed by NUL.
    text: String,
    starts: Vec<u32>,
    from: Vec<u8>,
    /// The first name that did not fit.
    until: Option<String>,
}

fn name_at(text: &str, start: u32) -> &str {
    text[start as usize..].split('\0').next().unwrap_or_default()
}

impl Window {
    fn covers(&self, name: &[u8]) -> bool {
        *self.from <= *name && self.until.as_ref().is_none_or(|until| name < until.as_bytes())
    }

    fn bytes(&self) -> usize {
        self.text.len() + size_of_val(&self.starts[..])
    }

    fn add(&mut self, name: &str, bytes_max: usize) {
        if self.covers(name.as_bytes()) {
            self.starts.push(self.text.len() as u32);
            self.text.extend([name, "\0"]);
        }
        if self.bytes() > bytes_max {
            // Dropping a whole quarter leaves room, so that sorting stays rare.
            self.sort();
            let (text, starts) = (std::mem::take(&mut self.text), std::mem::take(&mut self.starts));
            self.until = Some(name_at(&text, starts[starts.len() * 3 / 4]).into());
            starts.into_iter().for_each(|start| self.add(name_at(&text, start), usize::MAX));
        }
    }

    fn sort(&mut self) {
        // NUL sorts first, so the text after a name never decides between different names.
        self.starts.sort_unstable_by_key(|start| &self.text.as_bytes()[*start as usize..]);
        self.starts.dedup_by_key(|start| name_at(&self.text, *start));
    }

    fn position(&self, from: &[u8]) -> usize {
        self.starts.partition_point(|start| name_at(&self.text, *start).as_bytes() < from)
    }

    /// Reads the files and directories whose names are UTF-8. That of a directory gets a slash.
    fn read(directory: &FileSystem, from: &[u8]) -> io::Result<Arc<Self>> {
        let mut window = Self { from: from.into(), ..Self::default() };
        for entry in directory.read_dir("/")? {
            let entry = entry?;
            match (entry.kind(), entry.file_name().to_str()) {
                (FileKind::File, Some(name)) => window.add(name, WINDOW_BYTES),
                (FileKind::Directory, Some(name)) => window.add(&format!("{name}/"), WINDOW_BYTES),
                _ => {}
            }
        }
        window.sort();
        Ok(Arc::new(window))
    }
}

struct Known {
    window: Arc<Window>,
    stat: Metadata,
    /// The window has all changes before this time.
    checked: Instant,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<InodeId, Known> for ByBytes {
    fn weight(&self, _: &InodeId, known: &Known) -> u64 {
        (known.window.bytes() + 1024) as u64
    }
}

pub(crate) struct Directories {
    known: Mutex<Cache<InodeId, Known, ByBytes>>,
    reading: Mutex<()>,
    /// Tells this process's marks from those of others, and when it started.
    origin: (u64, Instant),
}

impl Directories {
    pub(crate) fn new() -> Self {
        Self {
            known: Cache::with_weighter(256, CACHE_BYTES, ByBytes).into(),
            reading: Mutex::default(),
            origin: (SystemEntropy.next_u64(), Instant::now()),
        }
    }

    /// Returns the mark for a continuation token: this process, when the listing began, and the present time.
    pub(crate) fn mark(&self, began: Instant) -> String {
        let (process, start) = self.origin;
        format!("{process:x}-{:x}-{:x}", (began - start).as_nanos(), start.elapsed().as_nanos())
    }

    /// Returns when a listing began, if this process has made the mark recently.
    pub(crate) fn began(&self, mark: &str) -> Option<Instant> {
        let mut numbers = mark.split('-').map(|text| u64::from_str_radix(text, 16).ok());
        numbers.next()?.filter(|process| *process == self.origin.0)?;
        let mut time = || self.origin.1.checked_add(Duration::from_nanos(numbers.next()??));
        let (began, last) = (time()?, time()?);
        (last.elapsed() < PAUSE_MAX).then_some(began)
    }

    /// Returns the names from `from` on, as they were at some time since `began`, or else now.
    pub(crate) fn names(
        &self,
        directory: &FileSystem,
        from: &[u8],
        began: Option<Instant>,
    ) -> io::Result<impl Iterator<Item = io::Result<String>> + use<'_>> {
        let (directory, began) = (directory.clone(), began.unwrap_or_else(Instant::now));
        let mut window = self.window(&directory, from, began)?;
        let mut at = window.position(from);
        let mut next = move || {
            while let Some(until) = window.until.clone().filter(|_| at == window.starts.len()) {
                window = self.window(&directory, until.as_bytes(), began)?;
                at = window.position(until.as_bytes());
            }
            Ok(window
                .starts
                .get(at)
                .inspect(|_| at += 1)
                .map(|start| name_at(&window.text, *start).to_owned()))
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }

    fn window(&self, directory: &FileSystem, from: &[u8], began: Instant) -> io::Result<Arc<Window>> {
        let (checked, stat) = (Instant::now(), directory.metadata("/")?);
        if stat.size <= SMALL_MAX {
            return Window::read(directory, from);
        }
        directory.access("/", READ)?;
        let cached = || {
            let mut all = self.known.lock();
            let mut known = all.get_mut(&stat.inode)?;
            if (known.stat.ctime, known.stat.mtime, known.stat.size) == (stat.ctime, stat.mtime, stat.size) {
                known.checked = known.checked.max(checked);
            }
            (known.checked >= began && known.window.covers(from)).then(|| Arc::clone(&known.window))
        };
        let _turn = (stat.size > MEDIUM_MAX && cached().is_none()).then(|| self.reading.lock());
        if let Some(window) = cached() {
            return Ok(window);
        }
        // A directory that fits is kept whole, for other prefixes.
        let is_huge = self
            .known
            .lock()
            .remove(&stat.inode)
            .is_some_and(|(_, known)| known.window.until.is_some() || !known.window.from.is_empty());
        let whole = (!is_huge).then(|| Window::read(directory, &[])).transpose()?;
        let window =
            whole.filter(|window| window.covers(from)).map_or_else(|| Window::read(directory, from), Ok)?;
        self.known.lock().insert(stat.inode, Known { window: Arc::clone(&window), stat, checked });
        Ok(window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_mark_continues_a_listing() {
        let (one, other, began) = (Directories::new(), Directories::new(), Instant::now());
        assert_eq!(
            [&one.mark(began), &other.mark(began), ""].map(|it| one.began(it)),
            [Some(began), None, None]
        );
    }

    #[test]
    fn small_windows_yield_every_name_once_and_in_order() {
        let mut names: Vec<_> =
            (0..900).map(|n| format!("{}{}", n * 7919 % 300, ["", "/", "-é"][n / 300])).collect();
        let (mut from, mut listed) = (Some(String::new()), Vec::new());
        while let Some(start) = from {
            let mut window = Window { from: start.into(), ..Window::default() };
            names.iter().for_each(|name| window.add(name, 500));
            window.sort();
            assert!(window.bytes() <= 500);
            listed.extend(window.starts.iter().map(|start| name_at(&window.text, *start).to_owned()));
            from = window.until;
        }
        names.sort();
        assert_eq!(listed, names);
    }
}
