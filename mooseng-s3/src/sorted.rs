//! The names of directories in byte order. The masters keep them in the order of a hash.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooseng_client::FileSystem;
use mooseng_client::filesystem::{FileKind, Metadata};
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
const CURSORS_MAX: usize = 1024;
const CURSOR_TERM: Duration = Duration::from_secs(60);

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

/// A bucket, a prefix, and the last key of a page.
pub(crate) type Cursor = (InodeId, String, String);

pub(crate) struct Directories {
    known: Mutex<Cache<InodeId, Known, ByBytes>>,
    reading: Mutex<()>,
    /// When each unfinished listing began, and when it had its last page.
    cursors: Mutex<Cache<Cursor, [Instant; 2]>>,
}

impl Directories {
    pub(crate) fn new() -> Self {
        Self {
            known: Cache::with_weighter(256, CACHE_BYTES, ByBytes).into(),
            reading: Mutex::default(),
            cursors: Cache::new(CURSORS_MAX).into(),
        }
    }

    /// Returns when the listing began that a request continues.
    pub(crate) fn resume(&self, cursor: &Cursor) -> Instant {
        let found = self.cursors.lock().remove(cursor).filter(|(_, [_, last])| last.elapsed() < CURSOR_TERM);
        found.map_or_else(Instant::now, |(_, [began, _])| began)
    }

    pub(crate) fn suspend(&self, cursor: Cursor, began: Instant) {
        let mut cursors = self.cursors.lock();
        let began = cursors.get(&cursor).map_or(began, |[other, _]| began.max(*other));
        cursors.insert(cursor, [began, Instant::now()]);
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
