//! Tests of the decisions in promotions.

use super::*;

const A: CellId = CellId::from_raw(1);
const B: CellId = CellId::from_raw(2);
const ROLE: Role = Role { generation: 1, primary: A };
const SECOND: Duration = Duration::from_secs(1);

fn view(stage: RoleStage, sessions: &[SessionRow]) -> View<'_> {
    View {
        cell: A,
        own: RoleState { role: ROLE, stage, successor: Some(B), attempt: 2, ..RoleState::default() },
        heard: ROLE,
        others: &[B],
        sessions,
        successor: Some((RoleState { role: ROLE, ..RoleState::default() }, SECOND)),
        is_caught_up: true,
        has_old_round: false,
        is_preserved: false,
    }
}

fn mounts() -> [SessionRow; 2] {
    [1, 2].map(|id| SessionRow { session: SessionId::from_raw(id), name: format!("m{id}"), client: [0; 16] })
}

fn command(it: &mut Promotion, now: Duration, view: &View<'_>) -> Option<RoleCommand> {
    it.next(now, view).map(|step| step.command)
}

#[test]
fn primary_freezes_only_when_every_mount_has_flushed_for_this_attempt() {
    let (mut it, mounts) = (Promotion::default(), mounts());
    let view = view(RoleStage::Flushing, &mounts);
    it.flushed(mounts[1].session, 1, "");
    it.flushed(mounts[0].session, 2, "");
    assert_eq!(command(&mut it, SECOND, &view), None);
    assert_eq!(command(&mut it, SECOND + FLUSH_TIMEOUT, &view), Some(RoleCommand::Abort(2)));
    assert!(it.failure().contains("did not answer: m2"), "{}", it.failure());
    it.flushed(mounts[1].session, 2, "disk full");
    assert!(it.next(SECOND, &view).unwrap().problem.unwrap().contains("m2 (disk full)"));
    it.flushed(mounts[1].session, 2, "");
    assert_eq!(command(&mut it, SECOND, &view), Some(RoleCommand::Freeze(2)));
}

#[test]
fn handover_needs_the_last_round_and_a_report_since_the_freeze() {
    let (mut it, view) = (Promotion::default(), view(RoleStage::Frozen, &[]));
    assert_eq!(command(&mut it, SECOND, &view), None);
    assert_eq!(command(&mut it, SECOND * 3, &View { is_caught_up: false, ..view }), None);
    assert_eq!(command(&mut it, SECOND * 3, &view), Some(RoleCommand::HandOver(2)));
    let silent = View { successor: None, ..view };
    assert_eq!(command(&mut it, SECOND + LAST_ROUND_TIMEOUT, &silent), Some(RoleCommand::Abort(2)));
    assert_eq!(command(&mut it, SECOND * 3, &View { others: &[], ..view }), Some(RoleCommand::Abort(2)));
}

#[test]
fn greater_role_comes_first_and_a_silent_mount_only_delays_failback() {
    let (mut it, mounts, heard) = (Promotion::default(), mounts(), Role { generation: 1, primary: B });
    let frozen = View { heard, ..view(RoleStage::Frozen, &[]) };
    assert_eq!(command(&mut it, SECOND, &frozen), Some(RoleCommand::Follow(heard)));
    let view = view(RoleStage::Yielding, &mounts);
    assert_eq!(command(&mut it, SECOND, &view), None);
    let step = it.next(SECOND + FLUSH_TIMEOUT, &view).unwrap();
    assert_eq!(step.command, RoleCommand::Freeze(2));
    assert!(step.problem.unwrap().contains("m1, m2"));
}
