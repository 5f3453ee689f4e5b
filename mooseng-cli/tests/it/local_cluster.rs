//! The cluster in `./mooseng-data` is used only by a command that has no other.

use std::fs;

use crate::host::Host;

/// Gives `host` the data directory that `up` would write for the cluster of `master`.
fn add_data_directory(host: &Host, master: &Host) {
    let id = "0123456789abcdef".repeat(2);
    let address = master.address();
    let layout = format!(
        "cluster_id = '{id}'\ncopies = 1\nchunkservers = []\nmasters = [{{ name = 'master-1', address = '{address}' }}]"
    );
    fs::create_dir(host.path("mooseng-data")).unwrap();
    fs::write(host.path("mooseng-data/cluster.toml"), layout).unwrap();
    fs::copy(master.path("etc/mooseng/admin.key"), host.path("mooseng-data/admin.key")).unwrap();
    host.run("chmod -R go-w mooseng-data");
}

#[test]
fn local_cluster_is_the_last_choice() {
    let local = Host::master();
    let other = Host::master();
    let reaches = |host: &Host, command: &str, master: &Host| {
        let status = host.run(&format!("{command} cluster status"));
        assert!(status.contains(&master.address()), "{command}: {status}");
    };
    let laptop = Host::new();
    add_data_directory(&laptop, &local);
    reaches(&laptop, "mooseng", &local);
    let key = other.path("etc/mooseng/admin.key");
    reaches(&laptop, &format!("mooseng --master {} --key-file {}", other.address(), key.display()), &other);

    let joined = other.join_client();
    add_data_directory(&joined, &local);
    reaches(&joined, "mooseng", &other);
    reaches(&joined, "mooseng --data mooseng-data", &local);
}

#[test]
fn directory_of_another_user_is_used_only_if_named_needs_root() {
    let master = Host::master();
    let laptop = Host::new();
    add_data_directory(&laptop, &master);
    laptop.run("chown -R 12345 mooseng-data");
    let message = laptop.fail("mooseng cluster status");
    assert!(message.contains("belongs to another user"), "{message}");
    laptop.run("mooseng --data mooseng-data cluster status");
}

#[test]
fn key_is_derived_from_that_of_the_local_cluster() {
    let master = Host::master();
    let laptop = Host::new();
    add_data_directory(&laptop, &master);
    fs::copy(master.path("etc/mooseng/cluster.key"), laptop.path("mooseng-data/cluster.key")).unwrap();
    laptop.run("mooseng key admin --to derived");
    laptop.run("mooseng --key-file derived cert list");
}

#[test]
fn up_on_busy_ports_leaves_no_cluster() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    // The port is that of the first master, and then that of the first chunkserver.
    for base in [port, port - 20] {
        let laptop = Host::new();
        let message = laptop.fail(&format!("mooseng up --no-mount --port-base {base}"));
        assert!(message.contains("--port-base"), "{message}");
        assert!(!laptop.path("mooseng-data/cluster.toml").exists());
    }
}

#[test]
fn up_says_that_an_existing_cluster_keeps_its_ports() {
    // The running master has the port, so `up` stops before it starts a daemon.
    let master = Host::master();
    let laptop = Host::new();
    add_data_directory(&laptop, &master);
    let message = laptop.fail("mooseng up --no-mount --port-base 2000");
    assert!(message.contains(&format!("keeps its ports from {}", master.address())), "{message}");
}
