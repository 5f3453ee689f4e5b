//! The client library beside a mount: what the suite `differential` cannot compare with a local file system.

mod outside;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::script::{self, Script};
use super::sparse_file::pattern;
use super::testbed::{eventually, step};
use super::{Context, Outcome};
use crate::cluster::{Cluster, Options};
use crate::shell;

const SHORT_MS: u64 = 300;
/// A limit that no call should reach.
const LONG_MS: u64 = 120_000;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let (program, options) =
        (script::program(context)?, &Options { masters: 3, chunkservers: 2, ..context.options() });
    let cluster = Cluster::start(options)?;
    let script = Script::start(&program, &cluster, "")?;
    let check = || {
        step(options, "library: files", || files(&script, cluster.mount_point()))?;
        step(options, "library: copies and clones", || copies(&script, cluster.mount_point()))?;
        step(options, "library: a root of its own", || confinement(&script))?;
        step(options, "library: locks", || locks(&script, &cluster))?;
        step(options, "library: an export", || export(&program, &cluster))?;
        step(options, "library: timeouts", || timeouts(&script, &cluster))?;
        step(options, "library: cells", || cells(&script, &cluster))?;
        script.stop()?;
        if context.full {
            step(options, "library: the manual's example", || outside::run(context, &cluster))?;
        }
        cluster.admin_eventually(&["fsck"])
    };
    check().with_context(|| cluster.log_tails())?;
    Ok(Outcome::Passed)
}

impl Script {
    fn write(&self, path: &str, content: &[u8]) -> Result<(), Errno> {
        self.transfer(json!({"path": [path, "write"]}), content).map(drop)
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, Errno> {
        self.transfer(json!({"path": [path, "read"]}), &[])
    }

    fn open(&self, path: &str) -> Result<u64, Errno> {
        self.on_path(path, json!({"open": ["rwc", 0o666]}))
    }

    fn refuses(&self, call: Value, errno: Errno) -> Result<()> {
        let result = self.call::<Value>(call.clone());
        ensure!(result == Err(errno), "{call} gave {result:?}, not {errno}");
        Ok(())
    }
}

fn files(script: &Script, mount: &Path) -> Result<()> {
    let content = pattern(1, 3_000_000);
    script.on_path::<()>("/tree/a/b", json!("create_dir_all"))?;
    let file: u64 = script.on_path("/tree", json!({"create_unnamed": 0o666}))?;
    script.transfer(json!({"file": [file, "write"]}), &content)?;
    script.on_file::<u64>(file, json!({"seek_from_end": -10}))?;
    ensure!(script.transfer(json!({"file": [file, {"read": 99}]}), &[])? == content[content.len() - 10..]);
    ensure!(fs::read_dir(mount.join("tree"))?.count() == 1, "an unnamed file has a name");
    script.on_file::<()>(file, json!({"hard_link": "/kept"}))?;
    ensure!(fs::read(mount.join("kept"))? == content && script.read("kept")? == content);
    fs::write(mount.join("kept"), "changed")?;
    ensure!(script.read("kept")? == b"changed", "the library has cached old content");
    script.on_file::<()>(file, json!("close"))?;
    (0..1500).try_for_each(|number| script.write(&format!("/tree/a/{number}"), b"x"))?;
    ensure!(script.on_path::<Vec<Value>>("/tree/a", json!("read_dir"))?.len() == 1501);
    script.on_path::<()>("/tree/a/b/link", json!({"symlink": "/"}))?;
    script.on_path::<()>("/tree", json!("remove_dir_all"))?;
    script.on_path::<()>("/", json!("sync_dir"))?;
    ensure!(!mount.join("tree").exists() && mount.join("kept").exists());
    Ok(())
}

fn copies(script: &Script, mount: &Path) -> Result<()> {
    script.write("/copy", &pattern(2, 5_000_000))?;
    for length in [3_000_000, 100, 0] {
        let content = pattern(3, length);
        script.write("/original", &content)?;
        script.on_path::<()>("/original", json!({"set_mode": 0o751}))?;
        ensure!(script.on_path::<u64>("/original", json!({"copy": "/copy"}))? == length);
        script.refuses(json!({"path": ["/copy", {"copy": "/./copy"}]}), Errno::INVAL)?;
        let copy = mount.join("copy");
        ensure!(
            fs::read(&copy)? == content && copy.metadata()?.mode() & 0o7777 == 0o751,
            "a copy of {length} bytes"
        );
    }
    let file = script.open("/copy")?;
    script.on_file::<()>(file, json!("lock"))?;
    let clone: u64 = script.on_file(file, json!("try_clone"))?;
    for (closed, is_free) in [(file, false), (clone, true)] {
        script.on_file::<()>(closed, json!("close"))?;
        ensure!(
            File::open(mount.join("copy"))?.try_lock().is_ok() == is_free,
            "the lock must end with the last clone"
        );
    }
    Ok(())
}

fn confinement(script: &Script) -> Result<()> {
    script.on_path::<()>("/jail/cell", json!("create_dir_all"))?;
    script.view("/jail", None)?;
    script.write("kept", b"inside")?;
    for (link, target) in [("absolute", "/kept"), ("cell/up", "../../.."), ("loop", "loop")] {
        script.on_path::<()>(link, json!({"symlink": target}))?;
    }
    for path in ["../kept", "absolute", "cell/up/kept", "cell/up/../cell/..//kept"] {
        ensure!(script.read(path)? == b"inside", "{path} leads out of the root");
        ensure!(script.on_path::<String>(path, json!("canonicalize"))? == "/kept", "{path} has another name");
    }
    ensure!(script.on_path::<String>("cell/up/cell/.", json!("canonicalize"))? == "/cell");
    let long = "cell/../".repeat(600);
    for (path, errno) in [
        ("loop", Errno::LOOP),
        ("", Errno::NOENT),
        ("kept/", Errno::NOTDIR),
        ("a\0", Errno::INVAL),
        (&long, Errno::NAMETOOLONG),
    ] {
        script.refuses(json!({"path": [path, "read"]}), errno)?;
    }
    Ok(script.view("/", None)?)
}

fn locks(script: &Script, cluster: &Cluster) -> Result<()> {
    let (file, other) = (script.open("/locked")?, File::open(cluster.mount_point().join("locked"))?);
    other.lock()?;
    ensure!(!script.on_file::<bool>(file, json!({"try_lock": false}))?, "two clients have the lock");
    script.view("/", Some(SHORT_MS))?;
    script.refuses(json!({"file": [file, "lock"]}), Errno::TIMEDOUT)?;
    script.view("/", None)?;
    script.call::<()>(json!({"cancel_after": SHORT_MS}))?;
    script.refuses(json!({"file": [file, "lock"]}), Errno::CANCELED)?;
    other.unlock()?;
    eventually("the abandoned calls to leave no lock", || Ok(other.try_lock()?))?;
    other.unlock()?;
    script.view("/", None)?;
    script.on_file::<()>(file, json!("lock"))?;
    ensure!(other.try_lock().is_err(), "two clients have the lock");
    script.on_file::<()>(file, json!("drop"))?;
    other.try_lock().context("a dropped file has kept its lock")?;
    other.unlock()?;

    let file = script.open("/locked")?;
    script.on_file::<()>(file, json!("lock"))?;
    cluster.admin(&["lock", "break", &cluster.mount_point().join("locked").to_string_lossy(), "--yes"])?;
    eventually("the holder to be fenced", || script.refuses(json!({"file": [file, "metadata"]}), Errno::IO))?;
    script.refuses(json!({"path": ["/kept", "remove_file"]}), Errno::IO)?;
    script.refuses(json!({"file": [file, "close"]}), Errno::IO)?;
    Ok(script.on_path("/kept", json!("remove_file"))?)
}

fn export(program: &Path, cluster: &Cluster) -> Result<()> {
    let certificate = cluster.data().join("jail.pem");
    cluster.admin(&["export", "create", "jail", "/jail", "--output", &certificate.to_string_lossy()])?;
    let script = Script::start(program, cluster, &format!("certificate_file = {certificate:?}"))?;
    ensure!(script.read("/../kept")? == b"inside");
    script.refuses(json!({"path": ["kept", {"set_mode": 0}]}), Errno::PERM)?;
    script.write("new", b"")?;
    ensure!(
        script.on_path::<Value>("new", json!({"metadata": true}))?["uid"] == 65534,
        "root is not squashed"
    );
    script.stop()
}

/// Runs `during` while these daemons are frozen.
fn frozen(cluster: &Cluster, names: &[&str], during: impl FnOnce() -> Result<()>) -> Result<()> {
    let signal =
        |signal| names.iter().try_for_each(|name| cluster.pid(name).map(|pid| shell::signal(pid, signal)));
    signal(Signal::STOP).and_then(|()| during()).and(signal(Signal::CONT))
}

/// Calls return although the servers never answer, and no accepted data is lost or reordered.
fn timeouts(script: &Script, cluster: &Cluster) -> Result<()> {
    let (content, files) = (pattern(2, 500_000), [script.open("/synced")?, script.open("/closed")?]);
    for file in files {
        script.transfer(json!({"file": [file, "write"]}), &content)?;
    }
    script.view("/", Some(SHORT_MS))?;
    frozen(cluster, &["master-1", "master-2", "master-3"], || {
        script.refuses(json!({"file": [files[0], {"set_len": 7}]}), Errno::TIMEDOUT)?;
        script.refuses(json!({"path": ["/locked", {"set_xattr": ["user.a", 0]}]}), Errno::TIMEDOUT)?;
        script.refuses(json!("sync_all"), Errno::TIMEDOUT)?;
        Ok(script.on_file(files[1], json!("drop"))?)
    })?;
    script.view("/", Some(LONG_MS))?;
    script.transfer(json!({"file": [files[0], {"write_at": 0}]}), &content)?;
    script.call::<()>(json!("sync_all"))?;
    for name in ["synced", "closed"] {
        ensure!(fs::read(cluster.mount_point().join(name))? == content, "{name} has other content");
    }
    Ok(())
}

fn cells(script: &Script, cluster: &Cluster) -> Result<()> {
    script.on_path::<()>("/sites", json!("create_dir_all"))?;
    cluster.admin(&["cell", "create", "/sites/solo", "--masters", "master-1"])?;
    cluster.wait_for_cell("/sites/solo", |cell| cell.has_voters(&[1]))?;
    script.write("/sites/solo/before", b"1")?;
    script.refuses(json!({"path": ["/closed", {"rename": ["/sites/solo/x", 0]}]}), Errno::XDEV)?;
    script.refuses(json!({"path": ["/closed", {"hard_link": "/sites/solo/x"}]}), Errno::XDEV)?;
    for path in ["/sites", "/sites/solo"] {
        script.refuses(json!({"path": [path, "remove_dir_all"]}), Errno::BUSY)?;
    }
    frozen(cluster, &["master-2", "master-3"], || {
        script.view("/", Some(SHORT_MS))?;
        eventually("the root cell's leases to end", || {
            script.refuses(json!({"path": ["/closed", {"metadata": true}]}), Errno::TIMEDOUT)
        })?;
        eventually("a short timeout to suffice", || Ok(script.read("/sites/solo/before")?))?;
        script.view("/", Some(LONG_MS))?;
        script
            .write("/sites/solo/../solo/during", &script.read("/sites/solo/before")?)
            .context("write without the root cell")
    })?;
    ensure!(fs::read(cluster.mount_point().join("sites/solo/during"))? == b"1");
    Ok(())
}
