//! Tests of the metadata archives on the disks.

use mooseng_protocol::pb;

use super::memory;
use crate::service::backups::Backups;

fn write(backups: &Backups<'_>, id: &str, offset: usize, length: usize) -> std::io::Result<()> {
    let data = vec![7; length].into();
    backups.write(&pb::WriteBackupRequest { id: id.into(), offset: offset as u64, data, space_percent: 1 })
}

fn ids(backups: &Backups<'_>) -> Vec<String> {
    backups.list().backups.into_iter().map(|it| it.id).collect()
}

#[test]
fn oldest_archives_make_room_but_never_the_newest() {
    let (_, _, store, _) = memory(10_000_000);
    let backups = Backups::of(&store);
    for id in ["1", "2", "3", "4"] {
        write(&backups, id, 0, 30_000).unwrap();
        write(&backups, id, 30_000, 0).unwrap();
    }
    assert_eq!(ids(&backups), ["4", "3", "2"]);
    assert!(write(&backups, "5", 0, 80_000).unwrap_err().to_string().contains("backup_space"));
    assert_eq!(ids(&backups), ["4"]);
}

#[test]
fn archive_appears_only_when_whole_and_requests_may_be_repeated() {
    let (_, _, store, _) = memory(10_000_000);
    let backups = Backups::of(&store);
    write(&backups, "../1", 0, 10).unwrap_err();
    write(&backups, "1", 0, 10).unwrap();
    write(&backups, "1", 20, 10).unwrap_err();
    for offset in [0, 0, 10, 10] {
        write(&backups, "2", offset, 10).unwrap();
    }
    write(&backups, "1", 10, 0).unwrap_err();
    assert!(ids(&backups).is_empty());
    (0..2).for_each(|_| write(&backups, "2", 20, 0).unwrap());
    let read = backups.read(&pb::ReadBackupRequest { id: "2".into(), ..Default::default() }, true);
    assert_eq!(read.unwrap().data, [7; 20][..]);
}
