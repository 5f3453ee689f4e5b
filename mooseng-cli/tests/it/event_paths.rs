//! `events` shows paths in the sentences that a real master writes.

use crate::host::Host;

#[test]
fn events_name_paths_until_they_are_removed() {
    let master = Host::master();
    std::fs::create_dir_all(master.path("tree/a\u{1b}[1m")).unwrap();
    master.run("mooseng import tree /imported --posix-only --config etc/mooseng/mount.toml");
    master.run("mooseng quota set '/imported/a\u{1b}[1m' --inodes 100");
    let events = master.run("mooseng events");
    assert!(events.contains(r"the quota of directory /imported/a\x1b[1m was set"), "{events}");
    let json = master.run("mooseng events --json");
    assert!(json.contains("the quota of directory i"), "{json}");

    master.run("mooseng remove /imported --yes");
    let events = master.run("mooseng events");
    assert!(events.contains("the quota of directory i"), "{events}");
}
