//! Converts the sidecars of a disk written by release 113c388. The layout is the same, but two states differ in
//! meaning.
//!
//! Each header is rewritten in one sector, and a second run changes nothing, so a crash during the conversion is harmless.

use std::io;
use std::path::Path;

use mooseng_env::Disk;
use mooseng_env::disk::OpenMode;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE};

use crate::store::META;
use crate::store::sidecar::{HEADER_SIZE, Header, TABLE_OFFSET};

/// Converts all sidecars below `root`.
pub(super) fn convert_sidecars(disk: &dyn Disk, root: &Path) -> io::Result<()> {
    for low in 0..=u8::MAX {
        let files = match disk.list(&root.join(format!("{low:02x}"))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            listed => listed?,
        };
        for path in files.iter().filter(|path| path.extension().is_some_and(|end| end == META)) {
            convert(disk, path)?;
        }
    }
    Ok(())
}

fn convert(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Write)?;
    let mut sector = [0; HEADER_SIZE];
    file.read_at(&mut sector, 0)?;
    // A damaged header is skipped, because the store moves such a copy aside.
    let Ok(old) = Header::decode(&sector) else { return Ok(()) };
    let mut table = vec![0; 4 * u64::from(old.length).min(CHUNK_SIZE).div_ceil(BLOCK_SIZE) as usize];
    file.read_at(&mut table, TABLE_OFFSET)?;
    let new = Header {
        // That release synced the table and the clean header together, so a power cut could keep the header alone.
        dirty: old.dirty || crc32c::crc32c(&table) != old.table_crc,
        // That release had one flag for both states.
        in_doubt: old.in_doubt || old.interrupted,
        ..old
    };
    if new != old {
        file.write_all_at(&new.encode(), 0)?;
        file.sync_data()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mooseng_env::FsDisk;
    use mooseng_types::{ChunkId, ChunkVersion, ClusterId, ReplicaId};

    use super::*;

    #[test]
    fn conversion_marks_torn_table_dirty_and_interrupted_copy_in_doubt() {
        let table = [1, 2, 3, 4];
        let clean = Header {
            part: ReplicaId::full_copy(ChunkId::from_raw(1)),
            version: ChunkVersion::from_raw(1),
            cluster: ClusterId::from_bytes([1; 16]),
            dirty: false,
            interrupted: false,
            in_doubt: false,
            length: 10,
            table_crc: crc32c::crc32c(&table),
        };
        let torn = Header { table_crc: 7, ..clean };
        let interrupted = Header { interrupted: true, ..clean };
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("01/0000000000000001.meta");
        std::fs::create_dir(root.path().join("01")).unwrap();
        for (old, new) in [
            (clean, clean),
            (torn, Header { dirty: true, ..torn }),
            (interrupted, Header { in_doubt: true, ..interrupted }),
        ] {
            let sidecar = |header: Header| {
                [&header.encode()[..], &[0; TABLE_OFFSET as usize - HEADER_SIZE], &table].concat()
            };
            std::fs::write(&path, sidecar(old)).unwrap();
            for _ in 0..2 {
                convert_sidecars(&FsDisk, root.path()).unwrap();
                assert_eq!(std::fs::read(&path).unwrap(), sidecar(new));
            }
        }
    }
}
