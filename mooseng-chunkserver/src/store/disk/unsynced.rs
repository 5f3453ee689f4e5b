//! Handles new, unsynced copies. Until their names and sidecar are durable, a create-intent record (`create_log.rs`) allows
//! recovery from a power cut.

use std::io;

use mooseng_env::{DiskFile, disk::OpenMode};
use mooseng_types::{BLOCK_SIZE, ReplicaId};

use super::ChunkDisk;
use super::errors::is_full;
use crate::store::sidecar::{HEADER_SIZE, Header, TABLE_OFFSET};

impl ChunkDisk {
    /// Recreates, empty, the files that a power cut removed, so that the writer learns of the lost data. Call before
    /// scanning for copies.
    pub(in crate::store) fn recreate_logged_copies(&self) -> io::Result<()> {
        let quarantined = self.quarantine().list_files();
        for replica in self.create_log.resume()? {
            // The copy was moved away, and the erasure of its record was lost.
            if self.damaged().has(replica)
                || quarantined.iter().any(|(quarantined, _)| quarantined.replica == replica)
            {
                self.create_log.erase(replica);
                continue;
            }
            // If the names were durable, no power cut has removed the data file. It may have held synced data, which
            // would read as zeros from an empty one, so it is not recreated.
            let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
            if self.create_log.was_named(replica)
                && self.disk.open(&self.layout().data_path(replica), OpenMode::Read).is_err_and(is_missing)
            {
                self.create_log.erase(replica);
                continue;
            }
            for path in [self.layout().data_path(replica), self.layout().meta_path(replica)] {
                match self.disk.open(&path, OpenMode::CreateNew) {
                    // The writer learns of the loss from a broken copy too, and the disk's other copies stay in
                    // service.
                    Err(error) if is_full(&error) => self.damaged().mark(replica),
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Makes a new copy's file names durable.
    pub(in crate::store) fn sync_names(&self, replica: ReplicaId) -> io::Result<()> {
        if self.create_log.has_unsynced_names(replica) {
            self.disk.sync_dir(&self.layout().directory(replica))?;
            self.create_log.mark_names_durable(replica);
        }
        Ok(())
    }

    /// Makes a copy's names durable and erases its create-intent record. The sidecar must already be durable.
    pub(in crate::store) fn retire_create_record(&self, replica: ReplicaId) -> io::Result<()> {
        self.sync_names(replica)?;
        self.create_log.erase(replica);
        Ok(())
    }

    /// Returns the header of a copy, or why it is invalid. With a create-intent record, an unwritten or partial sidecar
    /// means that the copy was being written.
    pub(in crate::store) fn read_header(
        &self,
        replica: ReplicaId,
        file: &dyn DiskFile,
    ) -> io::Result<Result<Header, String>> {
        self.read_header_into(replica, file, &mut [0; HEADER_SIZE])
    }

    /// Like [`Self::read_header`], and leaves the header's bytes in `sector`.
    pub(in crate::store) fn read_header_into(
        &self,
        replica: ReplicaId,
        file: &dyn DiskFile,
        sector: &mut [u8; HEADER_SIZE],
    ) -> io::Result<Result<Header, String>> {
        // If the copy has a create-intent record, this dirty header stands in for one that was never written, and for a
        // clean one whose table does not match.
        let logged = self.create_log.version(replica).map(|version| Header {
            part: replica,
            version,
            cluster: self.cluster,
            dirty: true,
            interrupted: false,
            in_doubt: false,
            length: 0,
            table_crc: 0,
        });
        match file.read_exact_at(sector, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => sector.fill(0),
            other => other?,
        }
        if let Some(logged) = logged
            && *sector == [0; HEADER_SIZE]
        {
            return Ok(Ok(logged));
        }
        let header = match Header::decode(sector) {
            Ok(header) => header,
            Err(bad) => return Ok(Err(bad.to_string())),
        };
        if header.part != replica {
            return Ok(Err(format!("its sidecar is that of {}", header.part)));
        }
        if header.cluster != self.cluster {
            return Ok(Err(format!("it belongs to cluster {}", header.cluster)));
        }
        match logged {
            Some(logged) if !header.dirty && !table_matches(&header, file)? => Ok(Ok(logged)),
            _ => Ok(Ok(header)),
        }
    }
}

/// Whether the checksum table matches the CRC in a clean header.
fn table_matches(header: &Header, file: &dyn DiskFile) -> io::Result<bool> {
    let blocks = u64::from(header.length).div_ceil(BLOCK_SIZE);
    let mut table = vec![0; usize::try_from(4 * blocks).map_err(io::Error::other)?];
    match file.read_exact_at(&mut table, TABLE_OFFSET) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| crc32c::crc32c(&table) == header.table_crc),
    }
}
