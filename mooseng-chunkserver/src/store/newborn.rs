//! Handles new, unsynced copies. Until their names and sidecar are durable, a create-intent record (`births.rs`) allows
//! recovery from a power cut.

use std::io;

use mooseng_env::{DiskFile, disk::OpenMode};
use mooseng_types::{BLOCK_SIZE, Part};

use super::disk::ChunkDisk;
use super::sidecar::{HEADER_SIZE, Header, TABLE_OFFSET};

impl ChunkDisk {
    /// Recreates, empty, the files that a power cut removed, so that the writer learns of the lost data. Call before
    /// scanning for copies.
    pub(super) fn bring_back(&self) -> io::Result<()> {
        let kept = self.quarantine().list();
        for part in self.births.resume()? {
            // The copy was moved away, and the erasure of its record was lost.
            if self.damaged().has(part) || kept.iter().any(|(kept, _)| kept.part == part) {
                self.births.forget(part);
                continue;
            }
            for path in [self.data_path(part), self.meta_path(part)] {
                match self.disk.open(&path, OpenMode::CreateNew) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Makes a new copy's file names durable.
    pub(super) fn name(&self, part: Part) -> io::Result<()> {
        if self.births.is_unnamed(part) {
            self.disk.sync_dir(&self.directory(part))?;
            self.births.named(part);
        }
        Ok(())
    }

    /// Makes a copy's names durable and erases its create-intent record. The sidecar must already be durable.
    pub(super) fn settle(&self, part: Part) -> io::Result<()> {
        self.name(part)?;
        self.births.forget(part);
        Ok(())
    }

    /// Returns the header of a copy, or why it is invalid. With a create-intent record, an unwritten or partial sidecar
    /// means that the copy was being written.
    pub(super) fn read_header(&self, part: Part, file: &dyn DiskFile) -> io::Result<Result<Header, String>> {
        let noted = self.births.version(part).map(|version| Header {
            part,
            version,
            cluster: self.cluster,
            dirty: true,
            interrupted: false,
            in_doubt: false,
            length: 0,
            table_crc: 0,
        });
        let mut sector = [0; HEADER_SIZE];
        match file.read_exact_at(&mut sector, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => sector = [0; HEADER_SIZE],
            other => other?,
        }
        if let Some(noted) = noted.filter(|_| sector == [0; HEADER_SIZE]) {
            return Ok(Ok(noted));
        }
        let header = match Header::decode(&sector) {
            Ok(header) => header,
            Err(bad) => return Ok(Err(bad.to_string())),
        };
        if header.part != part {
            return Ok(Err(format!("its sidecar is that of {}", header.part)));
        }
        if header.cluster != self.cluster {
            return Ok(Err(format!("it belongs to cluster {}", header.cluster)));
        }
        match noted {
            Some(noted) if !header.dirty && !has_its_table(&header, file)? => Ok(Ok(noted)),
            _ => Ok(Ok(header)),
        }
    }
}

/// Whether the checksum table matches the CRC in a clean header.
fn has_its_table(header: &Header, file: &dyn DiskFile) -> io::Result<bool> {
    let blocks = u64::from(header.length).div_ceil(BLOCK_SIZE);
    let mut table = vec![0; usize::try_from(4 * blocks).map_err(io::Error::other)?];
    match file.read_exact_at(&mut table, TABLE_OFFSET) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| crc32c::crc32c(&table) == header.table_crc),
    }
}
