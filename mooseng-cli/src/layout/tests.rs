//! Tests of the layout and its configurations.

use super::*;

fn options() -> LayoutOptions {
    LayoutOptions { port_base: Some(20_000), ..LayoutOptions::default() }
}

#[test]
fn layout_is_created_once_and_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(Layout::load(dir.path()).unwrap(), None);
    let created = Layout::load_or_create(dir.path(), &options()).unwrap();
    assert_eq!((created.masters.len(), created.chunkservers.len(), created.copies), (3, 6, 2));
    let mut addresses: Vec<_> =
        created.masters.iter().chain(&created.chunkservers).map(|node| &node.address).collect();
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), 9, "no two daemons share an address");
    assert_eq!(Layout::load_or_create(dir.path(), &options()).unwrap(), created);
    let other = LayoutOptions { masters: Some(1), ..options() };
    let error = Layout::load_or_create(dir.path(), &other).unwrap_err().to_string();
    assert!(error.contains("3 masters"), "{error}");
}

#[test]
fn only_an_existing_layout_has_grpc_listen() {
    let dir = tempfile::tempdir().unwrap();
    let mut layout = Layout::load_or_create(dir.path(), &options()).unwrap();
    let config = |layout: &Layout| layout.master_config(dir.path(), 1, &layout.masters[0]).unwrap();
    assert!(!config(&layout).contains("grpc_listen"));
    layout.masters[0].grpc_address = "127.0.0.1:9431".into();
    write(&dir.path().join(LAYOUT_FILE), &toml::to_string(&layout).unwrap()).unwrap();
    let existing = Layout::load_or_create(dir.path(), &options()).unwrap();
    assert!(config(&existing).contains("grpc_listen = \"127.0.0.1:9431\""));
}

#[test]
fn regions_have_own_addresses_and_mounts() {
    let dir = tempfile::tempdir().unwrap();
    let with = |count, rtt_ms, tiebreaker| {
        let regions = RegionOptions { count, rtt_ms, tiebreaker };
        Layout::load_or_create(dir.path(), &LayoutOptions { regions, ..options() })
    };
    let layout = with(Some(3), None, true).unwrap();
    let regions = |nodes: &[Node]| nodes.iter().filter_map(|node| node.region).collect::<Vec<_>>();
    assert_eq!((regions(&layout.masters), regions(&layout.chunkservers)), (vec![1, 2, 3], vec![1, 2, 1, 2]));
    assert_eq!(layout.masters[2].address, "127.0.3.1:20002");
    layout.write_configs(dir.path(), Path::new("/a")).unwrap();
    let mount = fs::read_to_string(config_path(dir.path(), "mount-west")).unwrap();
    assert!(mount.contains("\"/a/west\"") && mount.contains("region = \"west\""), "{mount}");
    assert_eq!(with(None, None, false).unwrap(), layout);
    with(None, Some(30), false).unwrap();
    assert_eq!(with(Some(3), None, false).unwrap().regions.unwrap().rtt_ms, 30);
    let master = fs::read_to_string(config_path(dir.path(), "master-2")).unwrap();
    assert!(master.contains("rtt_max_ms = 30\n"), "{master}");
    assert!(with(Some(5), None, false).is_err());
}

#[test]
fn configs_keep_edits_and_follow_mount_point() {
    let dir = tempfile::tempdir().unwrap();
    let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
    layout.write_configs(dir.path(), Path::new("/a")).unwrap();
    let master = config_path(dir.path(), "master-1");
    fs::write(&master, "edited").unwrap();
    layout.write_configs(dir.path(), Path::new("/b")).unwrap();
    assert_eq!(fs::read_to_string(master).unwrap(), "edited");
    let mount = fs::read_to_string(config_path(dir.path(), "mount")).unwrap();
    assert!(mount.contains("\"/b\""), "{mount}");
}

#[test]
fn keyless_mount_config_gains_key_and_keeps_edits() {
    let dir = tempfile::tempdir().unwrap();
    let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
    layout.write_configs(dir.path(), Path::new("/a")).unwrap();
    let path = config_path(dir.path(), "mount");
    let edited = "mount_point = \"/a\"\nthreads = 3 # mine\n";
    fs::write(&path, edited).unwrap();
    for _ in 0..2 {
        layout.write_configs(dir.path(), Path::new("/a")).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.ends_with(edited) && text.matches("client_key_file").count() == 1, "{text}");
        let existing: ExistingMountConfig = toml::from_str(&text).unwrap();
        assert_eq!(existing.client_key_file, Some(dir.path().join(CLIENT_KEY)));
    }
}

#[test]
fn derived_keys_are_distinct_and_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
    layout.write_keys(dir.path()).unwrap();
    layout.write_configs(dir.path(), Path::new("/a")).unwrap();
    let text = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let keys = [CLUSTER_KEY, CLIENT_KEY, ADMIN_KEY].map(text);
    assert!(keys.iter().all(|key| key.len() == 64));
    assert!(keys[0] != keys[1] && keys[1] != keys[2] && keys[0] != keys[2]);
    for name in [CLUSTER_KEY, CLIENT_KEY, ADMIN_KEY] {
        assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, 0o600);
    }
    let mount = text("mount/config.toml");
    assert!(mount.contains("client.key") && !mount.contains("cluster.key"), "{mount}");
}

#[test]
fn existing_keys_are_preserved() {
    let dir = tempfile::tempdir().unwrap();
    let text = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let (cluster, client) = ("5a".repeat(32), "6b".repeat(32));
    fs::write(dir.path().join(CLUSTER_KEY), &cluster).unwrap();
    fs::write(dir.path().join(CLIENT_KEY), &client).unwrap();
    let layout = Layout::load_or_create(dir.path(), &options()).unwrap();
    (0..2).for_each(|_| layout.write_keys(dir.path()).unwrap());
    assert_eq!([text(CLUSTER_KEY), text("client.key.1")], [cluster, client]);
    assert!(!dir.path().join("client.key.2").exists());
    layout.write_configs(dir.path(), Path::new("/a")).unwrap();
    fs::remove_file(dir.path().join(LAYOUT_FILE)).unwrap();
    let error = Layout::load_or_create(dir.path(), &options()).unwrap_err().to_string();
    assert!(error.contains("restore that file"), "{error}");
}
