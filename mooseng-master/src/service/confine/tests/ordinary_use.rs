//! What an honest client of an export relies on.

use mooseng_protocol::pb::follower_read_request::Query;

use mooseng_types::{FormatVersion, FormatVersions};

use super::*;

#[test]
fn hard_link_from_before_format_20_is_recorded_by_its_first_lookup() {
    let old = FormatVersions::new(FormatVersion::FIRST, FormatVersion::PACKED).unwrap();
    let mut rig = Rig::on(Leader::bootstrapped_by(old), Squash::Root);
    let (here, secret) = (rig.inside, rig.secret);
    // It is linked while the export has no session that could have it recorded.
    rig.link(FULL, secret, here, "shared").unwrap();
    assert_eq!(rig.read(GUEST, secret), refused(FsError::NotFound));
    let lookup =
        Query::Lookup(pb::LookupRequest { parent: here, name: bytes("shared"), ..Default::default() });
    let follower = pb::FollowerReadRequest {
        consistency: pb::Consistency::Eventual.into(),
        query: Some(lookup),
        ..Default::default()
    };
    assert!(matches!(rig.call(GUEST, &follower), Err(Failure::NotLeader)));
    assert_eq!(rig.lookup(GUEST, here, "shared"), Ok(secret));
    assert_eq!(rig.call(GUEST, &follower).unwrap().refusal, 0);
}

#[test]
fn hard_links_and_deleted_open_files_survive_a_failover() {
    let mut rig = Rig::new(Squash::Root);
    let (here, secret) = (rig.inside, rig.secret);
    rig.link(FULL, secret, here, "shared").unwrap();
    let backed_up = rig.file(GUEST, here, "backed-up", 0o600);
    rig.link(FULL, backed_up, rig.outside, "backup").unwrap();
    let directory = rig.directory(GUEST, here, "d", 0o700);
    let deleted = rig.file(GUEST, directory, "deleted", 0o600);
    let unnamed =
        pb::CreateUnnamedRequest { parent: directory, mode: 0o600, linkable: true, ..Default::default() };
    let unnamed =
        rig.change(GUEST, |meta| pb::CreateUnnamedRequest { meta, ..unnamed }).unwrap().attr.unwrap().inode;
    let open = [secret, backed_up, deleted, unnamed];
    rig.resume(GUEST, &open);
    rig.unlink(FULL, directory, "deleted").unwrap();
    rig.rmdir(FULL, here, "d").unwrap();
    rig.idle(15);
    assert!(!rig.exists(directory));

    rig.leader = rig.leader.restarted();
    rig.leader.pass(Duration::from_secs(1));
    rig.resume(FULL, &[]);
    rig.resume(GUEST, &open);
    rig.idle(4);
    for inode in open {
        rig.write(GUEST, inode, "after the failover").unwrap();
        assert_eq!(rig.read(GUEST, inode), Ok(bytes("after the failover")));
    }
    rig.link(GUEST, unnamed, here, "named").unwrap();
    rig.rename(GUEST, (here, "shared"), (here, "renamed")).unwrap();
    rig.read(GUEST, secret).unwrap();
    rig.unlink(FULL, here, "renamed").unwrap();
    assert_eq!(rig.read(GUEST, secret), refused(FsError::NotFound));
}

#[test]
fn open_file_outlives_its_last_known_link_in_the_export() {
    for is_replaced in [false, true] {
        let mut rig = Rig::new(Squash::Root);
        let (here, inode) = (rig.inside, rig.file(GUEST, rig.inside, "f", 0o644));
        rig.link(FULL, inode, rig.outside, "backup").unwrap();
        rig.resume(GUEST, &[inode]);
        if is_replaced {
            rig.file(GUEST, here, "new", 0o644);
            rig.rename(GUEST, (here, "new"), (here, "f")).unwrap();
        } else {
            rig.unlink(GUEST, here, "f").unwrap();
        }
        rig.write(GUEST, inode, "later").unwrap();
        assert_eq!(rig.read(GUEST, inode), Ok(bytes("later")));
        assert_eq!(rig.link(GUEST, inode, here, "back"), refused(FsError::NotFound));
        let later = rig.connect(rig.export.id, 3);
        assert_eq!(rig.read(later, inode), refused(FsError::NotFound));
    }
}

#[test]
fn delegated_operations_build_a_tree_in_one_batch() {
    let mut rig = Rig::new(Squash::All);
    rig.idle(3);
    rig.leader.serve_chunks(1);
    let reader =
        rig.connect_with(rig.export.id, 3, pb::OpenSessionRequest { read_epoch: 1, ..Default::default() });
    let (here, session) = (rig.inside, rig.session(reader));
    assert!(
        rig.call(reader, &pb::GetAttrRequest { inode: here, session, delegate: true }).unwrap().delegated
    );
    let first = rig.reserve(reader);
    let write = pb::WriteInlineRequest { inode: first + 1, data: bytes("data"), ..Default::default() };
    let changes = vec![
        delegated(Change::Create(creation(here, "d", FileKind::Directory, 0o755)), first),
        delegated(Change::Create(creation(first, "f", FileKind::File, 0o444)), first + 1),
        pb::BatchChange { change: Some(Change::WriteInline(write)), made_ns: Some(1), ..Default::default() },
        delegated(Change::Rename(renaming((first, "f"), (first, "g"))), first + 1),
        delegated(
            Change::SetAttr(pb::SetAttrRequest { inode: first, mode: Some(0o555), ..Default::default() }),
            first,
        ),
    ];
    assert_eq!(rig.batch(reader, changes.clone()), [0; 5]);
    assert_eq!(rig.lookup(reader, first, "g"), Ok(first + 1));
    let attr = rig.getattr(reader, first + 1).unwrap();
    assert_eq!((attr.uid, attr.gid, attr.size), (ANON, ANON, 4));
    assert_eq!(rig.batch(reader, changes[..1].to_vec()), [0]);
    assert_eq!(rig.refusals(), 0);
}

#[test]
fn data_can_be_saved_after_its_directory_left_the_export() {
    let mut rig = Rig::new(Squash::All);
    rig.leader.serve_chunks(1);
    let foreign = rig.file(FULL, 0, "foreign", 0o666);
    let directory = rig.directory(GUEST, rig.inside, "d", 0o755);
    let inode = rig.file(GUEST, directory, "f", 0o644);
    let (grant, first) = (rig.grant(GUEST, inode).unwrap(), rig.reserve(GUEST));
    rig.change(GUEST, |meta| pb::SetLockRequest { meta, inode, lock: lock(true), ..Default::default() })
        .unwrap();
    rig.rename(FULL, (rig.inside, "d"), (rig.outside, "d")).unwrap();

    rig.commit(GUEST, inode, &grant).unwrap();
    rig.change(GUEST, |meta| pb::SetLockRequest {
        meta,
        inode,
        lock: lock(true),
        unlock: true,
        ..Default::default()
    })
    .unwrap();
    assert!(rig.leader.core.state().session_table().locks().file(InodeId::from_raw(inode)).is_none());
    assert_eq!(rig.grant(GUEST, inode), refused(FsError::NotFound));

    let mkdir =
        |parent| vec![delegated(Change::Create(creation(parent, "n", FileKind::Directory, 0o755)), first)];
    assert_eq!(rig.batch(GUEST, mkdir(directory)), [FsError::NotFound.code()]);
    assert_eq!(rig.batch(GUEST, mkdir(0)), [0]);
    let nested = rig.file(GUEST, first, "nested", 0o644);
    let saved = rig.file(GUEST, 0, "saved", 0o600);
    assert_eq!((rig.read(GUEST, nested), rig.read(GUEST, saved)), (Ok(bytes("nested")), Ok(bytes("saved"))));

    let lost = rig.lookup(FULL, ROOT, "lost+found").unwrap();
    let own = rig.lookup(FULL, lost, &format!("export-{}", rig.export.id)).unwrap();
    assert_eq!(rig.lookup(FULL, own, "saved"), Ok(saved));
    for inode in [lost, own, foreign] {
        assert_eq!(rig.getattr(GUEST, inode), refused(FsError::NotFound));
    }
    assert_eq!(rig.unlink(GUEST, 0, "foreign"), refused(FsError::NotFound));
    assert_eq!(rig.rename(GUEST, (0, "foreign"), (rig.inside, "f")), refused(FsError::NotFound));
    assert_eq!(rig.call(GUEST, &pb::GetParentRequest { session: 0, inode: saved }).unwrap().parent, None);
    rig.unlink(GUEST, 0, "saved").unwrap();
}

#[test]
fn invalidations_carry_no_names() {
    let mut rig = Rig::new(Squash::None);
    let reader =
        rig.connect_with(rig.export.id, 3, pb::OpenSessionRequest { read_epoch: 1, ..Default::default() });
    let listing =
        pb::ReaddirRequest { inode: rig.inside, session: rig.session(reader), ..Default::default() };
    assert!(rig.call(reader, &listing).unwrap().leased);
    rig.directory(FULL, rig.inside, "new", 0o755);
    let pushed = rig.leader.pushed.iter().find(|(_, frame)| frame.header.kind == pb::Forget::KIND).unwrap();
    let forget = <pb::Forget as prost::Message>::decode(pushed.1.body.clone()).unwrap();
    assert_eq!((forget.inodes, forget.changed), (vec![rig.inside], vec![]));
}
