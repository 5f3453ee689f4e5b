//! The names of directories in byte order. The masters keep them in the order of a hash.
//!
//! A directory is therefore read whole and sorted into a *window*: as many of its names, from some point on, as fit in
//! memory. The windows of large directories are cached, and kept current from the leader's log of changed names.

mod window;

use std::io;
use std::sync::Arc;

use mooseng_client::FileSystem;
use mooseng_client::filesystem::{FileKind, Metadata, NameCursor};
use mooseng_protocol::s3::NAMES_MAX;
use mooseng_types::InodeId;
use mooseng_types::permission::READ;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use self::window::Window;

/// A directory with more entries is cached.
const SMALL_MAX: u64 = 2000;
/// Directories with more entries are read one at a time.
const MEDIUM_MAX: u64 = 20_000;

/// The sorted names of a directory.
struct SortedNames {
    window: Window,
    /// The window has all changes up to these attributes.
    stat: Metadata,
    /// The place in the leader's log of changed names, if it keeps one.
    cursor: Option<NameCursor>,
}

/// Returns the name of a file, or that of a directory with a slash, if it is UTF-8.
fn listed_name(name: &[u8], kind: FileKind) -> Option<String> {
    let name = str::from_utf8(name).ok()?;
    match kind {
        FileKind::File => Some(name.into()),
        FileKind::Directory => Some(format!("{name}/")),
        _ => None,
    }
}

impl SortedNames {
    fn read(directory: &FileSystem, stat: Metadata, from: &[u8], bytes_max: usize) -> io::Result<Self> {
        // The cursor is taken before the directory is read, so that `catch_up` sees every change that is made
        // meanwhile.
        let log = (stat.size > SMALL_MAX).then(|| directory.changed_names(None)).transpose()?.flatten();
        let mut window = Window::new(from);
        for entry in directory.read_dir("/")? {
            let entry = entry?;
            if let Some(name) = listed_name(entry.file_name().as_encoded_bytes(), entry.kind()) {
                window.add(&name, bytes_max);
            }
        }
        window.sort();
        Ok(Self { window, stat, cursor: log.map(|log| log.cursor) })
    }

    /// Applies the changes up to these attributes. Returns `false` if the leader does not know them.
    fn catch_up(&mut self, directory: &FileSystem, stat: Metadata, bytes_max: usize) -> io::Result<bool> {
        let mut has_more =
            (self.stat.ctime, self.stat.mtime, self.stat.size) != (stat.ctime, stat.mtime, stat.size);
        while has_more {
            let page = self.cursor.map(|since| directory.changed_names(Some(since))).transpose()?.flatten();
            let Some((names, cursor, more)) =
                page.and_then(|page| Some((page.names?, page.cursor, page.has_more)))
            else {
                return Ok(false);
            };
            for (name, present) in names {
                // `present` is the type that the name has by now, if any. A file and a directory are listed under
                // different names, so both are updated.
                for kind in [FileKind::File, FileKind::Directory] {
                    if let Some(name) = listed_name(&name, kind) {
                        self.window.set(name, present == Some(kind), bytes_max);
                    }
                }
            }
            self.cursor = Some(cursor);
            has_more = more;
        }
        self.stat = stat;
        Ok(true)
    }
}

/// A directory's names, with their weight when they were last cached.
type Entry = (Arc<Mutex<SortedNames>>, usize);

#[derive(Clone)]
struct ByBytes;

impl Weighter<InodeId, Entry> for ByBytes {
    fn weight(&self, _: &InodeId, (_, bytes): &Entry) -> u64 {
        *bytes as u64
    }
}

pub(crate) struct Directories {
    known: Mutex<Cache<InodeId, Entry, ByBytes>>,
    /// Held while a directory with more than `MEDIUM_MAX` entries is read.
    reading: Mutex<()>,
    window_bytes: usize,
}

impl Directories {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            known: Cache::with_weighter(bytes as u64, ByBytes).into(),
            reading: Mutex::default(),
            // One window takes at most three quarters of the cache. The rest is for the changes that it collects.
            window_bytes: (bytes / 4 * 3).min(1 << 30),
        }
    }

    /// Returns the names from `from` on, with all changes so far.
    pub(crate) fn names(&self, directory: &FileSystem, from: &[u8]) -> io::Result<Names<'_>> {
        let known = self.current(directory, from)?;
        Ok(Names {
            directories: self,
            directory: directory.clone(),
            known,
            batch: Vec::new().into_iter(),
            from: Some(from.into()),
        })
    }

    /// Returns the cached names, brought up to `stat`; `None` if they are missing, do not cover `from`, or cannot catch
    /// up.
    fn cached(
        &self,
        directory: &FileSystem,
        stat: Metadata,
        from: &[u8],
    ) -> io::Result<Option<Arc<Mutex<SortedNames>>>> {
        let Some((shared, weight)) = self.known.lock().get(&stat.inode).cloned() else { return Ok(None) };
        let mut known = shared.lock();
        let is_usable = known.window.covers(from) && known.catch_up(directory, stat, self.window_bytes)?;
        if is_usable && known.window.weight() != weight {
            self.known.lock().insert(stat.inode, (Arc::clone(&shared), known.window.weight()));
        }
        Ok(is_usable.then(|| Arc::clone(&shared)))
    }

    fn current(&self, directory: &FileSystem, from: &[u8]) -> io::Result<Arc<Mutex<SortedNames>>> {
        let stat = directory.metadata("/")?;
        let read = |from| SortedNames::read(directory, stat, from, self.window_bytes);
        if stat.size <= SMALL_MAX {
            return Ok(Arc::new(read(from)?.into()));
        }
        // The cache is shared by all users, so a hit must not bypass the permission to read the directory.
        directory.access("/", READ)?;
        if let Some(known) = self.cached(directory, stat, from)? {
            return Ok(known);
        }
        let turn = (stat.size > MEDIUM_MAX).then(|| self.reading.lock());
        // Another thread may have read this directory while this one waited for its turn.
        if turn.is_some()
            && let Some(known) = self.cached(directory, stat, from)?
        {
            return Ok(known);
        }
        // The directory is read from its beginning, so that the cache also serves other prefixes, unless the former
        // window did not hold all of it. If the result does not reach `from`, it is read again from there.
        let former = self.known.lock().remove(&stat.inode);
        let is_huge = former.is_some_and(|(_, (known, _))| !known.lock().window.is_whole());
        let whole = (!is_huge).then(|| read(&[])).transpose()?;
        let known = match whole.filter(|known| known.window.covers(from)) {
            Some(known) => known,
            None => read(from)?,
        };
        let weight = known.window.weight();
        let known = Arc::new(Mutex::new(known));
        self.known.lock().insert(stat.inode, (Arc::clone(&known), weight));
        Ok(known)
    }
}

/// The names of a directory from some point on. That of a subdirectory has a slash.
pub(crate) struct Names<'a> {
    directories: &'a Directories,
    directory: FileSystem,
    known: Arc<Mutex<SortedNames>>,
    batch: std::vec::IntoIter<String>,
    /// Where the next batch begins; `None` after the last.
    from: Option<Vec<u8>>,
}

impl Names<'_> {
    /// Takes the next names from the window. If that does not cover `from`, it only fetches another window, and the
    /// caller tries again.
    fn next_batch(&mut self, from: Vec<u8>) -> io::Result<()> {
        let known = self.known.lock();
        if !known.window.covers(&from) {
            drop(known);
            self.known = self.directories.current(&self.directory, &from)?;
            self.from = Some(from);
            return Ok(());
        }
        let mut batch: Vec<String> = known.window.names(&from).take(NAMES_MAX + 1).map(Into::into).collect();
        let next = if batch.len() > NAMES_MAX { batch.pop() } else { known.window.until().map(Into::into) };
        self.batch = batch.into_iter();
        self.from = next.map(Into::into);
        Ok(())
    }
}

impl Iterator for Names<'_> {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.batch.len() == 0 {
            let from = self.from.take()?;
            if let Err(error) = self.next_batch(from) {
                return Some(Err(error));
            }
        }
        self.batch.next().map(Ok)
    }
}
