//! The metadata archives on one disk. No file stays open between two calls.

use std::io;
use std::path::{Path, PathBuf};

use mooseng_env::disk::OpenMode;
use mooseng_protocol::backup::{DIRECTORY, EXTENSION, SERVERS_FILE, is_id};

use super::ChunkDisk;

/// The extension of an archive that is being written.
const UNFINISHED: &str = "partial";

/// The directory of archives. Callers have checked each id with [`is_id`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackupDir<'a>(pub(crate) &'a ChunkDisk);

impl BackupDir<'_> {
    fn dir(self) -> PathBuf {
        self.0.root.join(DIRECTORY)
    }

    fn path(self, id: &str, extension: &str) -> PathBuf {
        self.dir().join(id).with_extension(extension)
    }

    /// Lists the ids and lengths of the readable files with this extension.
    fn files(self, extension: &str) -> Vec<(String, u64)> {
        let describe = |path: &PathBuf| {
            let id =
                path.file_stem()?.to_str().filter(|id| is_id(id) && self.path(id, extension) == *path)?;
            Some((id.to_owned(), self.0.disk.open(path, OpenMode::Read).ok()?.len().ok()?))
        };
        self.0.disk.list(&self.dir()).unwrap_or_default().iter().filter_map(describe).collect()
    }

    pub(crate) fn complete(self) -> Vec<(String, u64)> {
        self.files(EXTENSION)
    }

    pub(crate) fn unfinished(self) -> Vec<(String, u64)> {
        self.files(UNFINISHED)
    }

    /// Reads up to `limit` bytes of a complete archive.
    pub(crate) fn read(self, id: &str, offset: u64, limit: u64) -> io::Result<Vec<u8>> {
        let file = self.0.disk.open(&self.path(id, EXTENSION), OpenMode::Read)?;
        let mut bytes = vec![0; file.len()?.saturating_sub(offset).min(limit) as usize];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn create(self) -> io::Result<()> {
        self.0.check_mounted()?;
        self.0.disk.create_dir_all(&self.dir())?;
        self.0.disk.sync_dir(&self.0.root)
    }

    pub(crate) fn begin(self, id: &str) -> io::Result<()> {
        self.create()?;
        self.0.disk.open(&self.path(id, UNFINISHED), OpenMode::CreateNew).map(drop)
    }

    /// Writes durably. One large sync at the end would stall the disk's clients.
    pub(crate) fn write(self, id: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.0.disk.open(&self.path(id, UNFINISHED), OpenMode::Write)?;
        file.write_all_at(bytes, offset)?;
        self.0.space().consume(bytes.len() as u64);
        file.sync_data()
    }

    pub(crate) fn finish(self, id: &str) -> io::Result<()> {
        self.0.disk.rename(&self.path(id, UNFINISHED), &self.path(id, EXTENSION))?;
        self.0.disk.sync_dir(&self.dir())
    }

    pub(crate) fn remove(self, id: &str) -> io::Result<()> {
        self.0.layout().remove_if_exists(&self.path(id, EXTENSION))?;
        self.0.space().measure()
    }

    pub(crate) fn discard_unfinished(self) -> io::Result<()> {
        self.unfinished()
            .iter()
            .try_for_each(|(id, _)| self.0.layout().remove_if_exists(&self.path(id, UNFINISHED)))
    }

    /// Returns the addresses of the cluster's chunkservers, as last stored.
    pub(crate) fn servers(self) -> Vec<String> {
        let text = self.0.read_small_file(Path::new(DIRECTORY).join(SERVERS_FILE)).unwrap_or_default();
        String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()
    }

    pub(crate) fn set_servers(self, servers: &[String]) -> io::Result<()> {
        if self.servers() == servers {
            return Ok(());
        }
        self.create()?;
        self.0.disk.write_whole(&self.dir().join(SERVERS_FILE), (servers.join("\n") + "\n").as_bytes())
    }
}
