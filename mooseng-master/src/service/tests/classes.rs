//! Storage classes as administrators and clients see them.

use std::time::Duration;

use mooseng_meta::ClusterCommand;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{FormatVersion, InodeId};

use super::leases;
use crate::core::testing::Leader;
use crate::group::{Proposal, Ticket};

/// The connection of an administrator.
const ADMIN: u64 = 9;

/// Registers a chunkserver with these labels in this rack.
fn serve(leader: &mut Leader, number: u8, labels: &[&str], rack: &str) -> u32 {
    let disk = pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() };
    let request = pb::RegisterServerRequest {
        marks: Vec::new(),
        uuid: vec![number; 16].into(),
        name: format!("s{number}"),
        address: format!("s{number}:1"),
        disks: vec![disk],
        labels: labels.iter().map(ToString::to_string).collect(),
        region: "eu".into(),
        rack: rack.into(),
    };
    leader.call(100 + u64::from(number), &request).unwrap().server
}

fn class(name: &str, keep: &str) -> Option<pb::StorageClass> {
    Some(pb::StorageClass { name: name.into(), keep: keep.into(), ..Default::default() })
}

fn put(leader: &mut Leader, request: &pb::PutClassRequest) -> Result<pb::ClassStatus, String> {
    leader.call(ADMIN, request).map(|reply| reply.class.unwrap()).map_err(|error| error.to_string())
}

fn create(leader: &mut Leader, name: &str, keep: &str) -> Result<pb::ClassStatus, String> {
    put(leader, &pb::PutClassRequest { class: class(name, keep), ..Default::default() })
}

fn set(leader: &mut Leader, name: &str, inodes: &[u64]) -> Result<u32, String> {
    let request = pb::SetClassRequest { name: name.into(), inodes: inodes.to_vec(), dry_run: false };
    leader.call(ADMIN, &request).map(|reply| reply.changed).map_err(|error| error.to_string())
}

/// Returns a leader with two SSD servers in different racks, and two other servers.
fn leader() -> Leader {
    let mut leader = Leader::new();
    serve(&mut leader, 1, &["ssd", "A"], "r1");
    serve(&mut leader, 2, &["ssd"], "r2");
    serve(&mut leader, 3, &["B"], "r1");
    serve(&mut leader, 4, &["B"], "r2");
    leader
}

/// Returns the servers chosen for a new chunk of a new file in the root directory.
fn granted(leader: &mut Leader, session: u64, seq: u64, name: &'static str) -> Result<Vec<u32>, CallError> {
    let meta = leases::meta(session, seq);
    let it = pb::CreateRequest { meta, parent: 1, name: name.into(), kind: 8, ..Default::default() };
    let file = leader.call(1, &it)?.attr.unwrap().inode;
    let reply = leader.call(1, &leases::grant(session, seq + 1, file))?;
    let mut servers: Vec<u32> = reply.servers.iter().map(|server| server.server).collect();
    servers.sort_unstable();
    Ok(servers)
}

#[test]
fn import_with_a_refused_class_changes_nothing() {
    let mut leader = leader();
    let mut import = |classes: &[(&str, &str)]| {
        let classes = classes.iter().filter_map(|(name, keep)| class(name, keep)).collect();
        let request = pb::ImportClassesRequest { classes, ..Default::default() };
        let done = leader.call(ADMIN, &request).map(drop).map_err(|error| error.to_string());
        (done, set(&mut leader, "good", &[]).is_ok())
    };
    for (second, cause) in
        [(("z", "2Z"), "cannot be fulfilled"), (("GOOD", "1"), "twice"), (("2cp", "2"), "the class 2CP")]
    {
        let (done, exists) = import(&[("good", "2"), second]);
        assert!(done.unwrap_err().contains(cause) && !exists, "{cause}");
    }
    assert_eq!(import(&[("good", "2"), ("fast", "2ssd")]), (Ok(()), true));
}

#[test]
fn name_in_another_case_is_refused_with_the_right_one() {
    let mut leader = leader();
    assert!(create(&mut leader, "2cp", "2").unwrap_err().contains("differs from the class 2CP only in case"));
    assert!(set(&mut leader, "ec4+2", &[1]).unwrap_err().contains("it is written EC4+2"));
}

#[test]
fn new_chunk_follows_directory_class() {
    let mut leader = leader();
    let session = leader.open(1);
    let made = create(&mut leader, "fast", "2ssd/[RACK]").unwrap();
    assert_eq!((made.id, made.objects), (7, Some(0)));
    let fit = &made.fits[0];
    assert_eq!((fit.copies, fit.placed, fit.matching, fit.losses_survived, fit.is_met), (2, 2, 2, 1, true));
    assert_eq!(set(&mut leader, "fast", &[InodeId::ROOT.raw(), 777]), Ok(1));
    for (at, name) in ["a", "b", "c"].into_iter().enumerate() {
        assert_eq!(granted(&mut leader, session, 1 + 2 * at as u64, name).unwrap(), [1, 2]);
    }
    let change =
        pb::PutClassRequest { change: "fast".into(), class: class("fast", "2B"), ..Default::default() };
    assert_eq!(put(&mut leader, &change).unwrap().objects, Some(4));
    assert_eq!(granted(&mut leader, session, 7, "d").unwrap(), [3, 4]);
}

#[test]
fn strict_class_refuses_substitute_servers() {
    let mut leader = leader();
    let session = leader.open(1);
    for (name, goal) in [("strict", "2C:strict"), ("std", "2C")] {
        let request = pb::PutClassRequest { class: class(name, goal), force: true, ..Default::default() };
        assert!(!put(&mut leader, &request).unwrap().fits[0].is_met);
    }
    set(&mut leader, "strict", &[1]).unwrap();
    let refused = granted(&mut leader, session, 1, "a").unwrap_err();
    assert!(matches!(refused, CallError::Refused(mooseng_types::FsError::NoSpace)), "{refused}");
    set(&mut leader, "std", &[1]).unwrap();
    assert_eq!(granted(&mut leader, session, 3, "b").unwrap().len(), 2);
}

#[test]
fn unsatisfiable_class_needs_force() {
    let mut leader = leader();
    let refused = create(&mut leader, "gold", "A,C").unwrap_err();
    assert!(
        refused.contains(
            "class gold cannot be fulfilled: keep (A,C): copy 2 (C): no matching server is available"
        ),
        "{refused}"
    );
    let mut request =
        pb::PutClassRequest { class: class("gold", "A,C"), dry_run: true, ..Default::default() };
    let status = put(&mut leader, &request).unwrap();
    assert_eq!((status.fits[0].is_met, status.fits[0].placed, status.fits[0].substituted), (false, 1, 1));
    assert_eq!(leader.core.state().goals().classes().len(), 7, "a dry run makes nothing");
    request = pb::PutClassRequest { force: true, dry_run: false, ..request };
    assert_eq!(put(&mut leader, &request).unwrap().id, 7);
    for (keep, said) in
        [("A,", "keep \"A,\": at character 3"), ("@8+2", "keep (@8+2): copy"), ("", "give keep")]
    {
        let refused = create(&mut leader, "other", keep).unwrap_err();
        assert!(refused.contains(said), "{refused}");
    }
    assert!(create(&mut leader, "gold", "2").unwrap_err().contains("mooseng class change gold"));
    let renamed =
        pb::PutClassRequest { change: "default".into(), class: class("x", "2"), ..Default::default() };
    assert!(put(&mut leader, &renamed).unwrap_err().contains("keeps its name"));
}

#[test]
fn only_unused_class_can_be_removed() {
    let mut leader = leader();
    let remove = |leader: &mut Leader, name: &str, dry_run| {
        let request = pb::RemoveClassRequest { name: name.into(), dry_run };
        leader.call(ADMIN, &request).map(drop).map_err(|error| error.to_string())
    };
    create(&mut leader, "gold", "A").unwrap();
    set(&mut leader, "gold", &[1]).unwrap();
    assert!(remove(&mut leader, "gold", false).unwrap_err().contains("1 objects have class gold"));
    set(&mut leader, "default", &[1]).unwrap();
    remove(&mut leader, "gold", true).unwrap();
    remove(&mut leader, "gold", false).unwrap();
    let unknown = remove(&mut leader, "gold", false).unwrap_err();
    assert!(unknown.contains("no class is called gold: there are default, 2CP, 3CP"), "{unknown}");
    assert!(remove(&mut leader, "default", false).unwrap_err().contains("stays"));
}

#[test]
fn explain_reports_placement() {
    let mut leader = leader();
    create(&mut leader, "gold", "A,2B").unwrap();
    set(&mut leader, "gold", &[1]).unwrap();
    let reply = leader.call(ADMIN, &pb::ExplainClassRequest { inodes: vec![1, 999] }).unwrap();
    let classes: Vec<&str> = reply.objects.iter().map(|object| object.class.as_str()).collect();
    assert_eq!((classes, reply.goal.as_str()), (vec!["gold", ""], "A,2B"));
    let mut asked: Vec<(u32, &str, &str)> =
        reply.chosen.iter().map(|it| (it.copy, it.asked.as_str(), it.name.as_str())).collect();
    asked.sort_unstable();
    assert_eq!(asked[0], (1, "A", "s1"));
    assert!(reply.chosen.iter().all(|it| it.right && it.region == "eu"));
    assert_eq!(reply.warnings, ["region eu has all 3 of 3 copies: it is the only region"]);
    let gone = leader.call(ADMIN, &pb::ExplainClassRequest { inodes: vec![999] }).unwrap();
    assert_eq!((gone.objects[0].class.as_str(), gone.chosen.len()), ("", 0));
}

#[test]
fn classes_require_their_format_version() {
    let levels = SUPPORTED.up_to(FormatVersion::IDENTITY).unwrap();
    let mut leader = Leader::bootstrapped_by(levels);
    let server = serve(&mut leader, 1, &["ssd"], "r1");
    let refused = create(&mut leader, "x", "2").unwrap_err();
    assert!(refused.contains("mooseng cluster upgrade"), "{refused}");
    let beat = |leader: &mut Leader| {
        let request = pb::HeartbeatRequest { server, ..Default::default() };
        leader.call(101, &request).unwrap().register_again
    };
    assert!(!beat(&mut leader));
    leader.core.groups.root_mut().upgrade(SUPPORTED);
    let command = ClusterCommand::RaiseLevel { level: FormatVersion::CLASSES }.into();
    let proposal = Proposal::own(command, Ticket(u64::MAX));
    leader.core.groups.root_mut().enqueue(proposal);
    leader.pass(Duration::from_millis(100));
    assert!(leader.core.state().servers()[0].place.labels.is_empty());
    assert!(beat(&mut leader));
    assert_eq!(serve(&mut leader, 1, &["ssd"], "r1"), server);
    assert_eq!(leader.core.state().servers()[0].place.rack, "r1");
    assert!(!beat(&mut leader));
}

#[test]
fn derived_class_appears_at_its_first_use_and_follows_its_base() {
    let mut leader = leader();
    create(&mut leader, "gold", "2").unwrap();
    for name in ["3", "gold.trash-24h"] {
        assert!(set(&mut leader, name, &[1]).unwrap_err().contains("repeat"));
        assert_eq!(set(&mut leader, name, &[1]), Ok(1));
    }
    assert_eq!([set(&mut leader, "gold.trash-0h", &[1]), set(&mut leader, "gold", &[1])], [Ok(1), Ok(0)]);
    for name in ["10", "lead.trash-1h", "gold.trash-1d", "gold.trash-24h.trash-1h"] {
        assert!(set(&mut leader, name, &[1]).unwrap_err().contains("no class"), "{name}");
    }
    put(
        &mut leader,
        &pb::PutClassRequest { change: "gold".into(), class: class("gold", "3"), ..Default::default() },
    )
    .unwrap();
    let listed = leader.call(ADMIN, &pb::ListClassesRequest { name: "gold.trash-24h".into() }).unwrap();
    let derived = listed.classes[0].class.as_ref().unwrap();
    assert_eq!((derived.keep.as_str(), derived.trash_retention_s), ("3", 86_400));
    assert!(
        (0..256).any(|hours| set(&mut leader, &format!("1.trash-{hours}h"), &[])
            .unwrap_err()
            .contains("too many"))
    );
    create(&mut leader, "silver", "2").unwrap();
}
