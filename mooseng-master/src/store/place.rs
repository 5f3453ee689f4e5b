//! Store directories in a master's data directory: the current store, and one that is receiving a snapshot.
//!
//! ```text
//! DATA/store           the initial store
//! DATA/store-N         a store received as a snapshot
//! DATA/store.current   the name of the current store, on one line; "store" if absent
//! ```
//!
//! Replacing a single file makes a received store current, so a crash leaves either the old or the new store in use,
//! never a partial one.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use mooseng_env::{Disk as _, FsDisk};
use mooseng_types::CellId;

/// The first store's directory.
const FIRST: &str = "store";
/// Directory name prefix of later stores; a number follows.
const LATER: &str = "store-";
/// The file that names the current store.
const CURRENT: &str = "store.current";

/// The stores of one data directory.
#[derive(Clone, Debug)]
pub struct StorePlace {
    data: PathBuf,
}

/// Returns the number of a store directory name, 0 for the first, or `None` for any other name.
fn number(name: &str) -> Option<u64> {
    if name == FIRST {
        return Some(0);
    }
    let digits = name.strip_prefix(LATER)?;
    let number = digits.parse().ok().filter(|&number| number > 0)?;
    // Only the canonical spelling of a number is accepted.
    (format!("{LATER}{number}") == name).then_some(number)
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl StorePlace {
    /// The stores in this data directory, which must exist.
    pub fn new(data: impl Into<PathBuf>) -> Self {
        Self { data: data.into() }
    }

    /// Returns the stores of a cell. Each non-root cell has its own subdirectory.
    #[must_use]
    pub fn of(&self, cell: CellId) -> Self {
        if cell == CellId::ROOT {
            return self.clone();
        }
        Self::new(self.data.join(format!("cell-{:04x}", cell.raw())))
    }

    /// Returns the directory that contains the stores.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.data
    }

    /// Returns the directory of the current store. Only the first store may be missing, before a master's first start.
    /// Any other missing store is an error, because an empty replacement would lose state that the master has
    /// acknowledged.
    pub fn current(&self) -> io::Result<PathBuf> {
        let pointer = self.data.join(CURRENT);
        let text = match FsDisk.read_whole(&pointer) {
            Ok(bytes) => String::from_utf8(bytes)
                .map_err(|_| invalid(format!("{} is not text; restore it", pointer.display())))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(self.data.join(FIRST)),
            Err(error) => return Err(error),
        };
        let name = text.strip_suffix('\n').unwrap_or(&text);
        if number(name).is_none() {
            let what = format!("{} names {name:?}, which is not a store name", pointer.display());
            return Err(invalid(what));
        }
        let dir = self.data.join(name);
        if !dir.is_dir() {
            let what = format!(
                "{} names {}, which is missing; restore the whole data directory, or empty it and let this master join again",
                pointer.display(),
                dir.display()
            );
            return Err(io::Error::new(io::ErrorKind::NotFound, what));
        }
        Ok(dir)
    }

    /// Returns an unused directory path for a store to be received.
    pub fn fresh(&self) -> io::Result<PathBuf> {
        let highest = self.stores()?.into_iter().map(|(number, _)| number).max().unwrap_or(0);
        Ok(self.data.join(format!("{LATER}{}", highest + 1)))
    }

    /// Durably makes this complete, synced store the one that [`StorePlace::current`] returns. Returns the previous
    /// store, which is then unreferenced.
    pub fn switch(&self, dir: &Path) -> io::Result<PathBuf> {
        let name = dir.file_name().and_then(|name| name.to_str()).filter(|name| number(name).is_some());
        let name = match name {
            Some(name) if dir.parent() == Some(&self.data) && dir.is_dir() => name,
            _ => {
                let what = format!("{} is not a store in {}", dir.display(), self.data.display());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
        };
        let replaced = self.current()?;
        // The directory entry must be durable before the pointer file refers to it.
        FsDisk.sync_dir(&self.data)?;
        FsDisk.write_whole(&self.data.join(CURRENT), format!("{name}\n").as_bytes())?;
        Ok(replaced)
    }

    /// Removes replaced and partially received stores. Call it once the current store is known to match the log, and
    /// before receiving a store.
    pub fn tidy(&self) -> io::Result<()> {
        let current = self.current()?;
        let mut removed = false;
        for (_, dir) in self.stores()? {
            // Symbolic links were created by an administrator and are kept.
            if dir != current && !dir.is_symlink() {
                tracing::info!(dir = %dir.display(), "removing an unused store");
                fs::remove_dir_all(&dir)?;
                removed = true;
            }
        }
        if removed { FsDisk.sync_dir(&self.data) } else { Ok(()) }
    }

    /// Lists the store directories with their numbers.
    fn stores(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let paths = FsDisk.list(&self.data)?.into_iter();
        let numbered = |path: PathBuf| {
            let number = number(path.file_name()?.to_str()?)?;
            path.is_dir().then_some((number, path))
        };
        Ok(paths.filter_map(numbered).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place() -> (tempfile::TempDir, StorePlace) {
        let data = tempfile::tempdir().unwrap();
        let place = StorePlace::new(data.path());
        (data, place)
    }

    /// Creates a store directory that contains one file.
    fn make(dir: &Path) {
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("rows"), b"rows").unwrap();
    }

    fn names(data: &Path) -> Vec<String> {
        let paths = FsDisk.list(data).unwrap();
        paths.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn legacy_store_directory_is_kept() {
        let (data, place) = place();
        assert_eq!(place.current().unwrap(), data.path().join("store"));
        make(&data.path().join("store"));
        place.tidy().unwrap();
        assert_eq!(place.current().unwrap(), data.path().join("store"));
        assert_eq!(names(data.path()), ["store"]);
    }

    #[test]
    fn switch_replaces_current_store() {
        let (data, place) = place();
        make(&data.path().join("store"));
        let first = place.fresh().unwrap();
        assert_eq!(first, data.path().join("store-1"));
        make(&first);
        assert_eq!(place.current().unwrap(), data.path().join("store"));
        assert_eq!(place.switch(&first).unwrap(), data.path().join("store"));
        assert_eq!(place.current().unwrap(), first);
        let second = place.fresh().unwrap();
        assert_eq!(second, data.path().join("store-2"));
        make(&second);
        assert_eq!(place.switch(&second).unwrap(), first);
        place.tidy().unwrap();
        assert_eq!(names(data.path()), ["store-2", "store.current"]);
        assert_eq!(fs::read(second.join("rows")).unwrap(), b"rows");
    }

    #[test]
    fn partial_store_is_removed_at_start() {
        let (data, place) = place();
        for name in ["store", "store-7"] {
            make(&data.path().join(name));
        }
        assert_eq!(place.fresh().unwrap(), data.path().join("store-8"));
        place.tidy().unwrap();
        assert_eq!(names(data.path()), ["store"]);
        assert_eq!(place.fresh().unwrap(), data.path().join("store-1"));
    }

    #[test]
    fn only_stores_are_removed() {
        let (data, place) = place();
        let others = ["log", "store-", "store-01", "store-1x", "store-old", "stores"];
        for name in others.into_iter().chain(["store", "store-1"]) {
            make(&data.path().join(name));
        }
        fs::write(data.path().join("store-3"), b"a file").unwrap();
        std::os::unix::fs::symlink(data.path().join("log"), data.path().join("store-4")).unwrap();
        place.tidy().unwrap();
        let mut left = names(data.path());
        left.retain(|name| !others.contains(&name.as_str()));
        assert_eq!(left, ["store", "store-3", "store-4"]);
        assert!(data.path().join("log/rows").exists());
    }

    #[test]
    fn dangling_pointer_is_an_error() {
        let (data, place) = place();
        make(&data.path().join("store"));
        for (text, kind) in [
            ("store-1\n", io::ErrorKind::NotFound),
            ("../store\n", io::ErrorKind::InvalidData),
            ("", io::ErrorKind::InvalidData),
            ("store-1\nstore-2\n", io::ErrorKind::InvalidData),
        ] {
            fs::write(data.path().join(CURRENT), text).unwrap();
            assert_eq!(place.current().unwrap_err().kind(), kind, "{text:?}");
            assert!(place.tidy().is_err());
        }
        assert_eq!(names(data.path()), ["store", "store.current"]);
    }

    #[test]
    fn switch_refuses_foreign_directory() {
        let (data, place) = place();
        for dir in ["store-1", "log", "../store-1"] {
            let error = place.switch(&data.path().join(dir)).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{dir}");
        }
        assert_eq!(names(data.path()), [""; 0]);
    }
}
