//! Tests verification on the leader's command, and scrub control by an administrator.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::transport::FrameStream;

use crate::master::Master;
use crate::support::{TIMEOUT, caller, start, token, write, write_request};

#[test]
fn leader_verifies_copies_and_admin_controls_scrub() {
    let mut master = Master::new();
    let server = start(vec![master.address()]);
    for chunk in 1..=2 {
        let request = write_request(&token(chunk, 4, 4, true), chunk, 0, &[7; 100_000], &[]);
        write(&mut server.connect(), &request, &[7; 100_000]).unwrap();
    }
    let data = |disk: &str| -> PathBuf { server.dir.path().join(disk).join("02/0000000000000002.data") };
    let data = ["disk-a", "disk-b"].map(data).into_iter().find(|path| path.exists()).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(data).unwrap();
    file.write_all_at(b"x", 99_999).unwrap();
    master.accept();
    assert!(master.next_report(3).chunks.iter().all(|copy| !copy.verified));
    let wanted = |chunk| pb::PartRef { chunk, index: 0 };
    master.push(&pb::VerifyChunks { parts: (1..=3).map(wanted).collect() });
    let (mut verified, mut lost) = (Vec::new(), Vec::new());
    while verified.len() + lost.len() < 3 {
        let report = master.next_report(3);
        verified.extend(report.chunks);
        lost.extend(report.lost);
    }
    lost.sort_unstable();
    let good = pb::CopyStatus { chunk: 1, version: 4, verified: true, ..Default::default() };
    assert_eq!((verified, lost), (vec![good], vec![2, 3]));

    let mut admin = FrameStream::connect(&server.address(), &caller(Role::Admin), TIMEOUT).unwrap().0;
    let scrub = |action: pb::ScrubAction, disk: &str| pb::ScrubRequest {
        action: action.into(),
        disk: disk.into(),
        bytes_per_s: None,
    };
    for action in [pb::ScrubAction::Pause, pb::ScrubAction::Resume, pb::ScrubAction::Start] {
        admin.call(&scrub(action, ""), &[], TIMEOUT).unwrap();
    }
    let unknown =
        admin.call(&scrub(pb::ScrubAction::Start, "/elsewhere"), &[], TIMEOUT).unwrap_err().to_string();
    assert!(unknown.contains("this server has no disk /elsewhere"), "{unknown}");
    assert!(admin.call(&scrub(pb::ScrubAction::Unknown, ""), &[], TIMEOUT).is_err());
    drop((admin, master));
    server.server.stop();
    for disk in ["disk-a", "disk-b"] {
        let record = std::fs::read_to_string(server.dir.path().join(disk).join("scrub")).unwrap();
        assert!(record.starts_with("mooseng scrub, format 1\nstarted "), "{record}");
    }
}
