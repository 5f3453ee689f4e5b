//! Tests of the export requests, on a leader that starts no other group.

use mooseng_protocol::pb::change_security_request::Change;
use mooseng_types::FormatVersions;

use super::*;
use crate::core::testing::Leader;

const ADMIN: u64 = 99;

fn put(leader: &mut Leader, export: &Export, dry_run: bool) -> Result<Export, String> {
    let reply = leader.call(ADMIN, &pb::PutExportRequest { export: Some(export.into()), dry_run });
    reply.map(|it| Export::try_from(&it).unwrap()).map_err(|error| error.to_string())
}

fn export(name: &str, path: &str) -> Export {
    Export::new(name, path.as_bytes(), InodeId::from_raw(77))
}

fn listed(leader: &mut Leader) -> usize {
    leader.call(ADMIN, &pb::ListExportsRequest {}).unwrap().exports.len()
}

#[test]
fn export_is_created_changed_and_removed_with_events() {
    let mut leader = Leader::new();
    put(&mut leader, &export("a", "/"), true).unwrap();
    assert_eq!(listed(&mut leader), 0);
    let created = put(&mut leader, &export("a", "/"), false).unwrap();
    assert_eq!((created.id.raw(), created.root), (1, InodeId::ROOT));
    assert_eq!(put(&mut leader, &export("a", "/"), false), Ok(created.clone()));
    assert_eq!(
        put(&mut leader, &Export { read_only: true, ..created.clone() }, false).unwrap().generation,
        2
    );
    assert!(put(&mut leader, &created, false).unwrap_err().contains("changed meanwhile"));
    assert!(put(&mut leader, &export("a", "/"), false).unwrap_err().contains("exists"));
    for (dry_run, left) in [(true, 1), (false, 0)] {
        leader.call(ADMIN, &pb::RemoveExportRequest { name: "a".into(), dry_run }).unwrap();
        assert_eq!(listed(&mut leader), left);
    }
    assert_eq!(leader.events("admin").iter().filter(|event| event.contains("export a was")).count(), 3);
}

#[test]
fn export_paths_resolve_through_junctions() {
    let mut leader = Leader::new();
    leader.call(ADMIN, &pb::CreateCellRequest { path: "/c".into(), ..Default::default() }).unwrap();
    let cell = CellId::from_raw(1);
    let junction = put(&mut leader, &export("junction", "/c"), false).unwrap();
    assert_eq!((junction.root, junction.cell), (cell.root(), cell));
    let below = Export { root: InodeId::of_cell(cell, 9).unwrap(), ..export("below", "/c/d") };
    assert_eq!(put(&mut leader, &below, false).unwrap().root, below.root);
    for (path, why) in [("/c/d", "inside a cell"), ("/none", "no such file"), ("/..", "invalid")] {
        let refusal = put(&mut leader, &export("bad", path), false).unwrap_err();
        assert!(refusal.contains(why), "{path}: {refusal}");
    }
}

#[test]
fn malformed_export_is_refused() {
    let mut leader = Leader::new();
    let good = pb::Export::from(&export("a", "/"));
    for bad in [
        None,
        Some(pb::Export { squash: 7, ..good.clone() }),
        Some(pb::Export { anon_uid: 0, ..good.clone() }),
        Some(pb::Export { cell: u32::MAX, ..good.clone() }),
        Some(pb::Export { networks: vec!["10.0.0.0/33".into()], ..good.clone() }),
        Some(pb::Export { id: 5, ..good.clone() }),
    ] {
        leader.call(ADMIN, &pb::PutExportRequest { export: bad, dry_run: false }).unwrap_err();
    }
    assert_eq!(listed(&mut leader), 0);
}

#[test]
fn exports_need_the_format_version_and_tls() {
    let old = FormatVersions::new(FormatVersion::FIRST, FormatVersion::CELLS).unwrap();
    assert!(
        put(&mut Leader::bootstrapped_by(old), &export("a", "/"), false)
            .unwrap_err()
            .contains("cluster upgrade")
    );
    let mut leader = Leader::new();
    let change = Some(Change::Mode(pb::TlsMode::Off.into()));
    leader.call(ADMIN, &pb::ChangeSecurityRequest { change, force: true, dry_run: false }).unwrap();
    assert!(put(&mut leader, &export("a", "/"), false).unwrap_err().contains("mooseng tls set optional"));
}
