//! Reads and writes a [`File`] at its position, which its clones and references share.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;

use parking_lot::MutexGuard;

use super::File;
use super::error::os;
use super::file::TRANSFER_MAX;
use super::limits::CANCEL_POLL;

impl File {
    /// Waits for other threads' calls that use the position, within the view's limits.
    fn position(&self) -> io::Result<MutexGuard<'_, u64>> {
        self.fs.connection.process.check()?;
        let position = &self.handle().position;
        let limits = self.fs.limits.started();
        let mut locked = position.try_lock();
        loop {
            match locked {
                Some(position) => return Ok(position),
                None => locked = position.try_lock_for(limits.remaining()?.min(CANCEL_POLL)),
            }
        }
    }
}

impl Read for &File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut position = self.position()?;
        self.read_at(buffer, *position).inspect(|count| *position += *count as u64)
    }

    /// The default begins with small reads, each of which would be a request.
    fn read_to_end(&mut self, content: &mut Vec<u8>) -> io::Result<usize> {
        let mut position = self.position()?;
        let before = content.len();
        loop {
            let data = self.fetch(*position, TRANSFER_MAX)?;
            content.try_reserve(data.len())?;
            content.extend_from_slice(&data);
            *position += data.len() as u64;
            if data.len() < TRANSFER_MAX {
                return Ok(content.len() - before);
            }
        }
    }

    fn read_to_string(&mut self, text: &mut String) -> io::Result<usize> {
        let mut content = Vec::new();
        self.read_to_end(&mut content)?;
        content.as_slice().read_to_string(text)
    }
}

impl Write for &File {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let mut position = self.position()?;
        let (start, count) = self.store(*position, data)?;
        *position = start + count as u64;
        Ok(count)
    }

    /// Makes the written data visible to all clients, as a close does.
    fn flush(&mut self) -> io::Result<()> {
        self.sync("flush", |cell, file| cell.client.flush(file))
    }
}

impl Seek for &File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let mut position = self.position()?;
        let wanted = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(distance) => position.checked_add_signed(distance),
            SeekFrom::End(distance) => self.metadata()?.len().checked_add_signed(distance),
        };
        *position =
            wanted.filter(|position| i64::try_from(*position).is_ok()).ok_or_else(|| os(libc::EINVAL))?;
        Ok(*position)
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn read_to_end(&mut self, content: &mut Vec<u8>) -> io::Result<usize> {
        (&*self).read_to_end(content)
    }

    fn read_to_string(&mut self, text: &mut String) -> io::Result<usize> {
        (&*self).read_to_string(text)
    }
}

impl Write for File {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        (&*self).write(data)
    }

    /// Makes the written data visible to all clients, as a close does.
    fn flush(&mut self) -> io::Result<()> {
        (&*self).flush()
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        (&*self).seek(to)
    }
}
