//! Chunk reservations of confined clients.

use super::*;

fn reserve(rig: &mut Rig, who: usize) -> Result<pb::ReserveChunksReply, Failure> {
    rig.change(who, |meta| pb::ReserveChunksRequest { meta, count: 4, ..Default::default() })
}

fn commit(inode: u64, chunk: u64) -> pb::BatchChange {
    let change = Some(Change::CommitPacked(pb::CommitPackedRequest { inode, chunk, length: 9000 }));
    pb::BatchChange { change, made_ns: Some(1), ..Default::default() }
}

#[test]
fn reserved_chunk_goes_only_to_a_file_that_the_client_may_write() {
    let mut rig = Rig::new(Squash::All);
    rig.leader.serve_chunks(1);
    let (here, there) = (rig.inside, rig.outside);
    let [outside, foreign, set_id] = [(there, "a", 0o666), (here, "b", 0o644), (here, "c", 0o4777)]
        .map(|(parent, name, mode)| rig.make(FULL, parent, name, FileKind::File, mode).unwrap().inode);
    let [theirs, own] = [FULL, GUEST].map(|who| reserve(&mut rig, who).unwrap().first);
    assert_eq!(rig.batch(GUEST, vec![commit(outside, own)]), [FsError::NotFound.code()]);
    assert_eq!(rig.batch(GUEST, vec![commit(foreign, own)]), [FsError::AccessDenied.code()]);
    assert_eq!(rig.batch(GUEST, vec![commit(set_id, theirs)]), [FsError::LeaseLost.code()]);
    assert_eq!(rig.batch(GUEST, vec![commit(set_id, own)]), [0]);
    assert_eq!(rig.getattr(GUEST, set_id).unwrap().mode, 0o777);

    let new = rig.reserve(GUEST);
    let create = delegated(Change::Create(creation(here, "new", FileKind::File, 0o444)), new);
    assert_eq!(rig.batch(GUEST, vec![create, commit(new, own + 1)]), [0, 0]);
}

#[test]
fn read_only_export_gets_no_token_but_returns_its_reservations() {
    let mut rig = Rig::new(Squash::None);
    rig.leader.serve_chunks(1);
    let inode = rig.make(GUEST, rig.inside, "f", FileKind::File, 0o644).unwrap().inode;
    let request = pb::ReserveChunksRequest { meta: rig.meta(GUEST), count: 4, ..Default::default() };
    let first = rig.call(GUEST, &request).unwrap().first;
    rig.change_export(|export| export.read_only = true);
    assert_eq!(rig.call(GUEST, &request), refused(FsError::NoSpace));
    assert_eq!(rig.batch(GUEST, vec![commit(inode, first)]), [FsError::ReadOnly.code()]);
    let returned = vec![pb::ReturnedChunks { first, used: 0 }];
    let reply = rig.change(GUEST, |meta| pb::ReserveChunksRequest { meta, returned, ..request });
    assert_eq!(reply, refused(FsError::NoSpace));
    let is_reserved =
        |chunk| rig.leader.core.state().chunk_table().is_reserved(mooseng_types::ChunkId::from_raw(chunk));
    assert_eq!([first, first + 256].map(is_reserved), [false; 2]);
}
