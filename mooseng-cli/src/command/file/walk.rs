//! Walks a tree in batches, with progress, and goes on past what the caller may not see.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{bail, ensure};

use super::access::Access;
use super::objects::Object;
use super::source::Source;
use crate::exit::Exit;
use crate::output::{self, Progress};

/// Objects per batch; the leader's limit for one change of class.
const BATCH: usize = 1024;
/// Requests in flight at once.
const CONCURRENCY: usize = 8;

/// Counts the objects that could not be examined or changed.
#[derive(Debug, Default)]
pub(crate) struct Skipped(pub(crate) u64);

impl Skipped {
    /// Returns the result for one object, or `None` if it failed. The failure is reported and counted, unless the
    /// object was removed meanwhile. An error that all other objects would get too is returned.
    pub(crate) fn filter<T>(&mut self, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) if Exit::of(&error) == Exit::NoLeader => return Err(error),
            Err(error) => error,
        };
        match error.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle) => {}
            Some(ErrorKind::NotConnected | ErrorKind::ConnectionAborted) => return Err(error),
            _ => {
                output::error(&error);
                self.0 += 1;
            }
        }
        Ok(None)
    }

    pub(crate) fn require_none(&self) -> anyhow::Result<()> {
        ensure!(self.0 == 0, "{} objects were skipped, so the result is incomplete", self.0);
        Ok(())
    }
}

/// Passes `root` and everything below it on the same file system to `visit`, parents first. It enters other cells,
/// and counts one that does not answer as skipped.
pub(crate) fn walk(
    access: &Access<'_>,
    root: &Object,
    label: &str,
    skipped: &mut Skipped,
    mut visit: impl FnMut(&[Object], &mut Skipped) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let silent = &access.silent_below(root)?[..];
    let source = access.source(root)?;
    let total = OnceLock::new();
    let has_ended = AtomicBool::new(false);
    let mut run = || {
        let mut progress = Progress::new(&format!("{label} {}", output::path(&root.path)), "objects");
        let mut tree = Tree::below(source, root, silent).peekable();
        let mut done = 0;
        while tree.peek().is_some() {
            let found = tree.by_ref().take(BATCH).filter_map(|found| skipped.filter(found).transpose());
            let batch = found.collect::<anyhow::Result<Vec<Object>>>()?;
            visit(&batch, skipped)?;
            done += batch.len() as u64;
            progress.update(done, total.get().copied());
        }
        Ok(())
    };
    thread::scope(|scope| {
        // A second walk runs ahead to count the objects, for the time left.
        if Progress::is_shown() {
            let is_wanted = |_: &anyhow::Result<Object>| !has_ended.load(Ordering::Relaxed);
            let total = &total;
            scope.spawn(move || {
                total.set(Tree::below(source, root, silent).take_while(is_wanted).count() as u64)
            });
        }
        let result = run();
        has_ended.store(true, Ordering::Relaxed);
        result
    })
}

/// Applies `work` to every object, several at a time. Returns the results in order.
pub(crate) fn in_parallel<T: Send>(objects: &[&Object], work: impl Fn(&Object) -> T + Sync) -> Vec<T> {
    let work = &work;
    thread::scope(|scope| {
        let shares = objects.chunks(objects.len().div_ceil(CONCURRENCY).max(1));
        let threads: Vec<_> = shares
            .map(|share| scope.spawn(move || share.iter().map(|item| work(item)).collect::<Vec<T>>()))
            .collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.flat_map(|results| results.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// A depth-first walk, which stores only the siblings along the current path.
struct Tree<'a> {
    source: Source<'a>,
    device: Option<u64>,
    /// The directories that are left out, and why.
    silent: &'a [(PathBuf, String)],
    pending: Vec<PathBuf>,
}

impl<'a> Tree<'a> {
    fn below(source: Source<'a>, root: &Object, silent: &'a [(PathBuf, String)]) -> Self {
        Self { source, device: root.stat.device(), silent, pending: vec![root.path.clone()] }
    }

    /// Reads an object, and queues its entries if it is a directory. Returns `None` if it is on another file system.
    fn step(&mut self, path: PathBuf) -> anyhow::Result<Option<Object>> {
        if let Some((_, why)) = self.silent.iter().find(|(junction, _)| *junction == path) {
            bail!("{}: {why}", output::path(&path));
        }
        let object = self.source.object(path)?;
        if object.stat.device() != self.device {
            return Ok(None);
        }
        if object.stat.is_dir() {
            self.source.list(&object.path, |entry| {
                self.pending.push(entry);
                Ok(())
            })?;
        }
        Ok(Some(object))
    }
}

impl Iterator for Tree<'_> {
    type Item = anyhow::Result<Object>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some(path) = self.pending.pop() {
            if let Some(found) = self.step(path).transpose() {
                return Some(found);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn walk_visits_entries_once_without_following_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::write(dir.path().join("a/b/file"), "x").unwrap();
        std::os::unix::fs::symlink(dir.path(), dir.path().join("a/up")).unwrap();
        let root = Source::Mount.object(dir.path().to_owned()).unwrap();
        let mut found: Vec<PathBuf> =
            Tree::below(Source::Mount, &root, &[]).map(|found| found.unwrap().path).collect();
        assert_eq!(found[0], root.path);
        found.sort();
        assert_eq!(found, ["", "a", "a/b", "a/b/file", "a/up"].map(|path| dir.path().join(path)));
    }
}
