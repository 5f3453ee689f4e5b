//! The contract of a disk, as one check that each implementation's test runs.

use std::io;
use std::path::Path;

use super::{Disk, DiskFile, OpenMode};

/// Checks `disk` in the empty directory `dir`.
///
/// # Panics
/// If the contract is violated.
#[doc(hidden)]
#[expect(clippy::unwrap_used, reason = "called by tests only; a panic reports the failure")]
pub fn check_contract(disk: &dyn Disk, dir: &Path) {
    let a = dir.join("a");
    let b = dir.join("b");
    let sub = dir.join("x/y");
    assert_eq!(disk.open(&a, OpenMode::Read).unwrap_err().kind(), io::ErrorKind::NotFound);
    let file = disk.open(&a, OpenMode::CreateNew).unwrap();
    assert_eq!(disk.open(&a, OpenMode::CreateNew).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    assert!(file.is_empty().unwrap());

    file.write_all_at(b"world", 6).unwrap();
    file.write_all_at(b"hello ", 0).unwrap();
    assert_eq!(disk.read_whole(&a).unwrap(), b"hello world");
    let mut tail = [0; 16];
    assert_eq!(file.read_at(&mut tail, 6).unwrap(), 5);
    assert_eq!(file.read_at(&mut tail, 11).unwrap(), 0);
    assert_eq!(file.read_exact_at(&mut tail, 6).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    file.set_len(5).unwrap();
    file.set_len(8).unwrap();
    assert_eq!(disk.read_whole(&a).unwrap(), b"hello\0\0\0");
    file.allocate(0, 4096).unwrap();
    assert_eq!(file.len().unwrap(), 4096);
    file.sync_data().unwrap();

    check_bulk(&*file);
    check_vectored(&*file);

    disk.write_whole(&b, b"new").unwrap();
    disk.rename(&a, &b).unwrap();
    assert_eq!(disk.read_whole(&b).unwrap().len(), 4096);
    disk.write_whole(&b, b"again").unwrap();
    disk.create_dir_all(&sub).unwrap();
    assert_eq!(disk.list(dir).unwrap(), [b.clone(), dir.join("x")]);
    disk.remove(&b).unwrap();
    disk.sync_dir(dir).unwrap();
    assert_eq!(disk.remove(&b).unwrap_err().kind(), io::ErrorKind::NotFound);
    let (total, free) = disk.space(dir).unwrap();
    assert!(free <= total);
    assert_eq!(disk.device(dir).unwrap(), disk.device(&sub).unwrap());
    assert_eq!(disk.device(&b).unwrap_err().kind(), io::ErrorKind::NotFound);
    disk.sync_all(dir).unwrap();
    assert_eq!(
        disk.kept_since(dir),
        disk.kept_since(&sub),
        "the same file system, and nothing has happened to it"
    );
}

/// Checks a vectored write with empty parts, and with more parts than one system call takes.
#[expect(clippy::unwrap_used, reason = "called by tests only; a panic reports the failure")]
fn check_vectored(file: &dyn DiskFile) {
    let owned: Vec<_> = (0..3000).map(|part: usize| vec![part as u8; part % 5]).collect();
    let parts: Vec<_> = owned.iter().map(Vec::as_slice).collect();
    file.write_vectored_at(&parts, 100).unwrap();
    file.write_vectored_at(&[&[]], 0).unwrap();
    let mut back = vec![0; 6000];
    file.read_exact_at(&mut back, 100).unwrap();
    assert!(back == owned.concat());
    assert_eq!(file.len().unwrap(), 6100);
    file.set_len(4096).unwrap();
}

/// Checks that bulk writes work aligned or not, and mix with normal writes.
#[expect(clippy::unwrap_used, reason = "called by tests only; a panic reports the failure")]
fn check_bulk(file: &dyn DiskFile) {
    let backing = vec![7; 3 * 4096];
    let start = backing.as_ptr().align_offset(4096);
    let aligned = &backing[start..start + 8192];
    file.write_bulk_at(aligned, 4096).unwrap();
    file.write_bulk_at(&aligned[1..100], 12_288).unwrap();
    file.write_all_at(b"mixed", 5000).unwrap();
    file.write_bulk_at(&aligned[..4096], 8192).unwrap();
    let mut back = vec![0; 8192 + 99];
    file.read_exact_at(&mut back, 4096).unwrap();
    let mut expected = vec![7; 8192 + 99];
    expected[904..909].copy_from_slice(b"mixed");
    assert_eq!(back, expected);
    // An aligned address with an odd length, and an unaligned address.
    let mut backing = vec![0; 4 * 4096];
    let start = backing.as_ptr().align_offset(4096);
    for from in [start, start + 1] {
        let into = &mut backing[from..from + 8192 + 99];
        file.read_bulk_at(into, 4096).unwrap();
        assert!(into == expected);
        let beyond = file.read_bulk_at(&mut into[..8192], 8192).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }
    file.set_len(4096).unwrap();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{FsDisk, MemoryDisk};

    #[test]
    fn fs_disk_meets_contract() {
        let dir = tempfile::tempdir().unwrap();
        check_contract(&FsDisk, dir.path());
    }

    #[test]
    fn memory_disk_meets_contract() {
        check_contract(&MemoryDisk::new(1 << 20), Path::new("/"));
    }
}
