//! Reads, writes and copies whole files.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::error::ensure;
use super::file::TRANSFER_MAX;
use super::{File, FileSystem, OpenOptions};

impl FileSystem {
    /// Reads a whole file.
    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let mut file = self.started().open(path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        Ok(content)
    }

    /// Reads a whole file, which must be UTF-8.
    pub fn read_to_string(&self, path: impl AsRef<Path>) -> io::Result<String> {
        io::read_to_string(self.started().open(path)?)
    }

    /// Creates or empties a file, writes it and closes it.
    pub fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
        let mut file = self.started().create(path)?;
        let written = file.write_all(content.as_ref());
        let closed = file.close();
        written?;
        closed
    }

    /// Gives a new or an existing file the content and the mode of another, and returns the length. Within a cell the
    /// servers copy or share the data. Fails with `EINVAL` if both paths lead to the same file.
    pub fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
        let fs = self.started();
        let source = fs.open(from)?;
        let original = source.metadata()?;
        let target = fs.open_with(to, OpenOptions::new().write(true).create(true).mode(original.mode))?;
        let existing = target.metadata()?;
        ensure(existing.inode != original.inode, libc::EINVAL)?;
        if existing.mode != original.mode {
            fs.set_mode(&target, original.mode)?;
        }
        if existing.len() > 0 {
            target.set_len(0)?;
        }
        let length = copy_content(&source, &target)?;
        target.close().map(|()| length)
    }
}

fn copy_content(source: &File, target: &File) -> io::Result<u64> {
    let mut offset = 0;
    loop {
        let count = match target.copy_range(source, offset, offset, u64::MAX) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EXDEV | libc::EOPNOTSUPP)) => {
                let data = source.fetch(offset, TRANSFER_MAX)?;
                target.write_all_at(&data, offset)?;
                data.len() as u64
            }
            copied => copied?,
        };
        if count == 0 {
            return Ok(offset);
        }
        offset += count;
    }
}
