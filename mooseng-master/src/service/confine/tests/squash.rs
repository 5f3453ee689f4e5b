//! Attempts to act as a squashed identity.

use super::*;

const DENIED: FsError = FsError::AccessDenied;
const NOT_PERMITTED: FsError = FsError::NotPermitted;

fn chown(rig: &mut Rig, inode: u64, uid: u32, gid: u32) {
    rig.setattr(FULL, pb::SetAttrRequest { inode, uid: Some(uid), gid: Some(gid), ..Default::default() })
        .unwrap();
}

#[test]
fn private_data_reaches_no_reply() {
    for squash in [Squash::Root, Squash::All] {
        let mut rig = Rig::new(squash);
        // A new leader delegates nothing at first.
        rig.idle(3);
        rig.leader.serve_chunks(1);
        let reader = rig.connect_with(
            rig.export.id,
            3,
            pb::OpenSessionRequest { read_epoch: 1, ..Default::default() },
        );
        let (here, session) = (rig.inside, rig.session(reader));
        let (private, public) =
            (rig.file(FULL, here, "private", 0o662), rig.file(FULL, here, "public", 0o644));
        let closed = rig.directory(FULL, here, "closed", 0o770);
        let below = rig.file(FULL, closed, "below", 0o666);

        assert_eq!(rig.read(reader, private), refused(DENIED));
        assert_eq!(
            rig.call(reader, &pb::OpenRequest { session, inode: private, number: 1 }),
            refused(DENIED)
        );
        assert_eq!(rig.grant(reader, private), refused(DENIED));
        assert_eq!(rig.grant(reader, public), refused(DENIED));
        assert_eq!(rig.write(reader, public, "x"), refused(DENIED));
        let lookup = |name| pb::LookupRequest { parent: here, name: bytes(name), session, content: true };
        assert_eq!(rig.call(reader, &lookup("private")).unwrap().content, None);
        assert!(rig.call(reader, &lookup("public")).unwrap().content.is_some());
        let listing = pb::ReaddirRequest {
            inode: here,
            plus: true,
            session,
            entries_max: 9,
            contents_max: 9,
            cookie: 0,
        };
        let contents = rig.call(reader, &listing).unwrap().contents;
        assert_eq!(contents.iter().map(|it| it.inline.clone()).collect::<Vec<_>>(), [Some(bytes("public"))]);

        assert_eq!(rig.call(reader, &pb::ReaddirRequest { inode: closed, ..listing }), refused(DENIED));
        assert_eq!(rig.lookup(reader, closed, "below"), refused(DENIED));
        assert_eq!(rig.lookup(reader, closed, "missing"), refused(DENIED));
        assert_eq!(rig.read(reader, below), refused(FsError::NotFound));
        for inode in [closed, public] {
            assert!(
                !rig.call(reader, &pb::GetAttrRequest { inode, session, delegate: true }).unwrap().delegated
            );
        }
        let inode = rig.file(reader, here, "own", 0o644);
        assert!(rig.call(reader, &pb::GetAttrRequest { inode, session, delegate: true }).unwrap().delegated);
        assert_eq!(rig.refusals(), 9);
    }
}

#[test]
fn other_users_are_trusted_only_under_root_squash() {
    for (squash, is_trusted) in [(Squash::Root, true), (Squash::All, false)] {
        let mut rig = Rig::new(squash);
        let here = rig.inside;
        let inode = rig.file(FULL, here, "f", 0o600);
        chown(&mut rig, inode, 1000, 1000);
        assert_eq!(rig.write(GUEST, inode, "x").is_ok(), is_trusted);
        let create = pb::CreateRequest { uid: 1000, gid: 0, ..creation(here, "n", FileKind::File, 0o644) };
        let attr = rig.change(GUEST, |meta| pb::CreateRequest { meta, ..create }).unwrap().attr.unwrap();
        assert_eq!((attr.uid, attr.gid), (if is_trusted { 1000 } else { ANON }, ANON));

        // user::rw- user:ID:r-- group::--- mask::r-- other::---
        let listed = rig.file(FULL, here, "listed", 0o600);
        for (id, may_read) in [(0, false), (1000, is_trusted), (ANON, true)] {
            let entries = [
                (1_u16, 6_u16, u32::MAX),
                (2, 4, id),
                (4, 0, u32::MAX),
                (16, 4, u32::MAX),
                (32, 0, u32::MAX),
            ];
            let entry = |(tag, bits, id): (u16, u16, u32)| {
                [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat()
            };
            let value: Vec<u8> =
                [2, 0, 0, 0].into_iter().chain(entries.into_iter().flat_map(entry)).collect();
            let acl = pb::SetAclRequest { inode: listed, value: value.into(), ..Default::default() };
            assert_eq!(
                rig.change(GUEST, |meta| pb::SetAclRequest { meta, ..acl.clone() }),
                refused(NOT_PERMITTED)
            );
            rig.change(FULL, |meta| pb::SetAclRequest { meta, ..acl }).unwrap();
            assert_eq!(rig.read(GUEST, listed).is_ok(), may_read, "{squash:?} {id}");
            assert_eq!(rig.write(GUEST, listed, "x"), refused(DENIED));
        }
    }
}

#[test]
fn privileges_of_root_are_refused() {
    let mut rig = Rig::new(Squash::Root);
    let here = rig.inside;
    let (own, roots) = (rig.file(GUEST, here, "own", 0o644), rig.file(FULL, here, "roots", 0o644));
    let at = Some(pb::SetTime { now: false, at_ns: 1 });
    let of = |inode| pb::SetAttrRequest { inode, ..Default::default() };
    for change in [
        pb::SetAttrRequest { uid: Some(0), ..of(own) },
        pb::SetAttrRequest { uid: Some(1000), ..of(own) },
        pb::SetAttrRequest { gid: Some(0), ..of(own) },
        pb::SetAttrRequest { uid: Some(ANON), ..of(roots) },
        pb::SetAttrRequest { mode: Some(0o666), ..of(roots) },
        pb::SetAttrRequest { mtime: at, ..of(roots) },
        pb::SetAttrRequest { atime: at, ..of(here) },
    ] {
        assert_eq!(rig.setattr(GUEST, change), refused(NOT_PERMITTED), "{change:?}");
        let late =
            pb::BatchChange { made_ns: Some(i64::MAX), ..delegated(Change::SetAttr(change), change.inode) };
        assert_eq!(rig.batch(GUEST, vec![late]), [NOT_PERMITTED.code()]);
    }
    assert_eq!(rig.setattr(GUEST, pb::SetAttrRequest { size: Some(0), ..of(roots) }), refused(DENIED));
    rig.setattr(GUEST, pb::SetAttrRequest { gid: Some(1000), mode: Some(0o6755), mtime: at, ..of(own) })
        .unwrap();

    let device = pb::CreateRequest { rdev: 0x801, ..creation(here, "sda", FileKind::BlockDevice, 0o666) };
    assert_eq!(rig.change(GUEST, |meta| pb::CreateRequest { meta, ..device }), refused(NOT_PERMITTED));
    let flags = rig.change(GUEST, |meta| pb::SetFlagsRequest {
        meta,
        inode: own,
        immutable: true,
        append_only: false,
    });
    assert_eq!(flags, refused(NOT_PERMITTED));
    assert_eq!(rig.link(GUEST, roots, here, "link"), refused(NOT_PERMITTED));
    assert_eq!(
        rig.call(GUEST, &pb::SetClassRequest { name: "1".into(), inodes: vec![roots], dry_run: false }),
        refused(NOT_PERMITTED)
    );

    for name in ["trusted.a", "security.capability"] {
        assert_eq!(rig.set_xattr(GUEST, own, name), refused(NOT_PERMITTED));
    }
    assert_eq!(rig.set_xattr(GUEST, roots, "user.a"), refused(DENIED));
    rig.set_xattr(GUEST, own, "user.a").unwrap();
    rig.set_xattr(FULL, own, "trusted.a").unwrap();
    assert_eq!(rig.call(GUEST, &pb::ListXattrRequest { inode: own }).unwrap().names, [bytes("user.a")]);
    assert_eq!(
        rig.call(GUEST, &pb::GetXattrRequest { inode: own, name: bytes("trusted.a") }),
        refused(FsError::NoAttribute)
    );
}

#[test]
fn directories_need_their_permissions() {
    let mut rig = Rig::new(Squash::Root);
    let here = rig.inside;
    let (fixed, sticky) =
        (rig.directory(FULL, here, "fixed", 0o775), rig.directory(FULL, here, "tmp", 0o1777));
    for directory in [fixed, sticky] {
        rig.file(FULL, directory, "roots", 0o666);
    }
    rig.file(GUEST, sticky, "own", 0o644);
    assert_eq!(rig.make(GUEST, fixed, "n", FileKind::File, 0), refused(DENIED));
    assert_eq!(rig.unlink(GUEST, fixed, "roots"), refused(DENIED));
    assert_eq!(rig.rename(GUEST, (fixed, "roots"), (0, "roots")), refused(DENIED));
    assert_eq!(rig.rename(GUEST, (here, "fixed"), (sticky, "fixed")), refused(DENIED));
    assert_eq!(rig.unlink(GUEST, sticky, "roots"), refused(NOT_PERMITTED));
    assert_eq!(rig.rename(GUEST, (sticky, "own"), (sticky, "roots")), refused(NOT_PERMITTED));
    rig.rename(GUEST, (sticky, "own"), (here, "own")).unwrap();
    rig.rename(GUEST, (here, "fixed"), (here, "renamed")).unwrap();
}

#[test]
fn no_program_runs_as_root() {
    let mut rig = Rig::new(Squash::Root);
    let here = rig.inside;
    let shared = rig.directory(FULL, here, "shared", 0o2777);
    let attr = rig.make(GUEST, shared, "n", FileKind::File, 0o6755).unwrap();
    assert_eq!((attr.uid, attr.gid, attr.mode), (ANON, 0, 0o4755));
    let chmod = pb::SetAttrRequest { inode: attr.inode, mode: Some(0o2755), ..Default::default() };
    assert_eq!(rig.setattr(GUEST, chmod).unwrap().mode, 0o755);

    let inode = rig.file(FULL, here, "tool", 0o6777);
    rig.set_xattr(FULL, inode, "security.capability").unwrap();
    rig.write(GUEST, inode, "payload").unwrap();
    assert_eq!(rig.getattr(FULL, inode).unwrap().mode, 0o777);
    assert!(rig.call(FULL, &pb::ListXattrRequest { inode }).unwrap().names.is_empty());
}
