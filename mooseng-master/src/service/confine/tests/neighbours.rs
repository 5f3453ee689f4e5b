//! Attempts to disturb other clients.

use mooseng_types::{CellId, SessionId};

use super::*;

/// Returns the number of sessions that the leader tracks.
fn tracked(rig: &mut Rig) -> usize {
    rig.leader.core.service.cell(CellId::ROOT).sessions.len()
}

#[test]
fn repeated_create_takes_no_lock_that_is_forbidden() {
    for (squash, mode, read_only) in [(Squash::None, 0o666, true), (Squash::Root, 0o600, false)] {
        let mut rig = Rig::new(squash);
        let inode = rig.file(FULL, rig.inside, "f", mode);
        rig.change_export(|it| it.read_only = read_only);
        let create =
            pb::CreateRequest { delegate_locks: true, ..creation(rig.inside, "f", FileKind::File, mode) };
        rig.batch(GUEST, vec![delegated(Change::Create(create), inode)]);
        assert!(
            rig.leader.core.state().session_table().locks().file(InodeId::from_raw(inode)).is_none(),
            "{squash:?}"
        );
    }
}

#[test]
fn session_still_expires_after_a_close_without_effect() {
    for acked_below in [0, 9] {
        let mut rig = Rig::new(Squash::None);
        rig.file(GUEST, rig.inside, "f", 0o666);
        let session = rig.session(GUEST);
        // The number was used before. The reply is that request's, or a refusal.
        let meta = Some(pb::RequestMeta { session, seq: 1, acked_below });
        drop(rig.call(GUEST, &pb::CloseSessionRequest { meta }));
        assert_eq!(tracked(&mut rig), 2);
        rig.leader.pass(Duration::from_secs(7));
        assert!(!rig.leader.core.state().session_table().session_is_active(SessionId::from_raw(session)));
    }
}

#[test]
fn unreported_open_files_hold_only_the_exports_deleted_files() {
    let mut rig = Rig::new(Squash::None);
    let (own, secret) = (rig.file(GUEST, rig.inside, "own", 0o666), rig.secret);
    let (earlier, earlier_own) =
        (rig.file(FULL, rig.outside, "earlier", 0o666), rig.file(GUEST, rig.inside, "earlier", 0o666));
    rig.resume(FULL, &[earlier, earlier_own]);
    rig.unlink(FULL, rig.outside, "earlier").unwrap();
    rig.unlink(FULL, rig.inside, "earlier").unwrap();
    rig.idle(15);
    rig.leader = rig.leader.restarted();
    rig.leader.pass(Duration::from_secs(1));
    rig.resume(FULL, &[]);
    rig.idle(3);
    rig.unlink(FULL, rig.inside, "own").unwrap();
    rig.unlink(FULL, rig.outside, "secret").unwrap();

    let files = [secret, earlier, own, earlier_own];
    rig.idle(4);
    assert_eq!(files.map(|inode| rig.exists(inode)), [false, false, true, true]);
    rig.resume(GUEST, &[]);
    rig.idle(4);
    assert_eq!(files.map(|inode| rig.exists(inode)), [false; 4]);
}

/// Makes the leader track this many further sessions of the export, and returns them.
fn crowd(rig: &mut Rig, count: u64) -> Vec<SessionId> {
    let now = rig.leader.now.mono;
    let client =
        rig.leader.core.state().session_table().client_of(SessionId::from_raw(rig.session(GUEST))).unwrap();
    let ids: Vec<SessionId> = (0..count).map(|number| SessionId::from_raw(1000 + number)).collect();
    ids.iter().for_each(|id| rig.leader.core.service.cell(CellId::ROOT).sessions.opened(*id, client, now));
    ids
}

#[test]
fn lapsed_sessions_of_an_export_displace_no_others() {
    const HOUR: Duration = Duration::from_secs(3600);
    let mut rig = Rig::new(Squash::None);
    let (crowd, full, now) =
        (crowd(&mut rig, 1030), SessionId::from_raw(rig.session(FULL)), rig.leader.now.mono);
    let sessions = &mut rig.leader.core.service.cell(CellId::ROOT).sessions;
    sessions.lapsed(full, HOUR, now);
    crowd.iter().for_each(|id| sessions.lapsed(*id, Duration::ZERO, now));
    assert_eq!(sessions.due_to_end(now + HOUR, Duration::from_secs(5), 24 * HOUR), crowd[1024..]);
}

#[test]
fn sessions_of_an_export_are_bounded() {
    let mut rig = Rig::new(Squash::None);
    crowd(&mut rig, 8191);
    let open = |id| pb::OpenSessionRequest { client_id: vec![id; 16].into(), ..Default::default() };
    assert_eq!(rig.call(GUEST, &open(2)).unwrap().session, rig.session(GUEST));
    rig.clients[GUEST].from.client = Some([3; 16]);
    assert!(matches!(rig.call(GUEST, &open(3)), Err(Failure::Rejected { .. })));
    assert_eq!(rig.refusals(), 1);
    rig.connect(0, 4);
}

#[test]
fn time_of_a_change_is_chosen_only_by_a_writer() {
    let mut rig = Rig::new(Squash::Root);
    for (mode, refusal) in [(0o644, FsError::AccessDenied.code()), (0o666, 0)] {
        let inode = rig.file(FULL, rig.inside, &format!("{mode}"), mode);
        let change = Some(Change::SetAttr(pb::SetAttrRequest { inode, ..Default::default() }));
        let late = pb::BatchChange { change, made_ns: Some(i64::MAX), ..Default::default() };
        assert_eq!(rig.batch(GUEST, vec![late.clone()]), [refusal]);
        assert_eq!(rig.batch(GUEST, vec![pb::BatchChange { inode: Some(inode), ..late }]), [refusal]);
    }
}
