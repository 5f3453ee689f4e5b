//! Inodes beyond one mount's lifetime: file handles on fresh mounts, unnamed files through faults, access and birth times
//! on a second mount, and overlayfs with the mount as its upper layer.

mod overlay;
mod times;
mod unnamed;

use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;

use super::differential::Handle;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::shell;

const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("file handles and overlayfs need root".into()));
    }
    let mut options = context.options();
    options.chunkservers = 2;
    let mut cluster = Cluster::start(&options)?;
    all(&mut cluster, &context.scratch).with_context(|| cluster.log_tails())?;
    Ok(Outcome::Passed)
}

fn all(cluster: &mut Cluster, scratch: &Path) -> Result<()> {
    let top = cluster.mount_point().to_owned();
    fs::create_dir(top.join("trashed"))?;
    fs::create_dir(top.join("plain"))?;
    shell::stdout(&mut cluster.mooseng(&[
        "class",
        "create",
        "kept",
        "--keep",
        "2*",
        "--trash-retention",
        "1h",
    ]))?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "kept"]).arg(top.join("trashed")))?;
    // First, so that the count of inodes is at rest.
    unnamed::run(cluster).context("unnamed files")?;
    handles(cluster, &top).context("file handles")?;
    in_snapshot(cluster, &top).context("file handles in a snapshot")?;
    times::run(cluster).context("times")?;
    for name in ["plain", "trashed"] {
        overlay::run(&top.join(name), &scratch.join(name)).with_context(|| format!("overlayfs on {name}"))?;
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"])).map(drop)
}

fn handles(cluster: &Cluster, top: &Path) -> Result<()> {
    for directory in ["export/a/b", "export/leaves", "export/removed", "outside"] {
        fs::create_dir_all(top.join(directory))?;
    }
    let inside = ["export/a/b/file", "export/renamed", "outside/arrives", "outside/linked"];
    let outside = ["outside/file", "export/moves", "export/leaves/file", "outside/twice"];
    let deleted = ["export/deleted", "export/held", "trashed/deleted"];
    for name in inside.iter().chain(&outside).chain(&deleted) {
        fs::write(top.join(name), name)?;
    }
    let root = File::open(top)?;
    let take = |names: &[&str]| {
        names.iter().map(|name| Handle::of(root.as_fd(), name)).collect::<Result<Vec<_>, _>>()
    };
    let (of_inside, of_outside, of_deleted) = (take(&inside)?, take(&outside)?, take(&deleted)?);
    let of_directories = take(&["export/a/b", "export/removed", "outside", "export/leaves"])?;
    for (from, to) in [
        ("export/a", "export/c"),
        ("export/renamed", "export/c/new"),
        ("outside/arrives", "export/arrived"),
        ("export/moves", "outside/moved"),
        ("export/leaves", "outside/left"),
    ] {
        fs::rename(top.join(from), top.join(to))?;
    }
    fs::hard_link(top.join("outside/linked"), top.join("export/c/b/link"))?;
    fs::hard_link(top.join("outside/twice"), top.join("outside/again"))?;
    let _held = File::open(top.join("export/held"))?;
    deleted.iter().try_for_each(|name| fs::remove_file(top.join(name)))?;
    fs::remove_dir(top.join("export/removed"))?;

    for subdirectory in ["", "export"] {
        let mount = ExtraMount::start_at(cluster, &format!("fresh-{subdirectory}"), subdirectory)?;
        let point = File::open(mount.point())?;
        let open = |handle: &Handle| handle.clone().open_on(point.as_fd());
        let mut valid: Vec<_> = of_inside.iter().zip(inside).collect();
        let mut stale: Vec<_> = of_deleted.iter().chain([&of_directories[1]]).collect();
        if subdirectory.is_empty() {
            valid.extend(of_outside.iter().zip(outside));
        } else {
            stale.extend(of_outside.iter().chain(&of_directories[2..]));
        }
        for (handle, name) in valid {
            let mut content = String::new();
            open(handle)
                .with_context(|| format!("{name} in /{subdirectory}"))?
                .read_to_string(&mut content)?;
            ensure!(content == name, "the handle of {name} leads to {content}");
        }
        for (index, handle) in stale.into_iter().enumerate() {
            let opened = open(handle).map(drop);
            ensure!(opened == Err(Errno::STALE), "stale handle {index} in /{subdirectory}: {opened:?}");
        }
        let directory = open(&of_directories[0]).context("the directory")?;
        let path = fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd()))?;
        let expected = mount.point().join(Path::new("export/c/b").strip_prefix(subdirectory)?);
        ensure!(path == expected, "the directory is connected as {}", path.display());
        ensure!(
            point.metadata()?.ino() == fs::metadata(top.join(subdirectory))?.ino(),
            "the root's number changed"
        );
        drop((directory, point));
        mount.stop()?;
    }
    Ok(())
}

/// The kernel connects a directory by searching its parents' listings, which otherwise omit `.snapshots`.
fn in_snapshot(cluster: &Cluster, top: &Path) -> Result<()> {
    const INNER: &str = "tree/.snapshots/one/inner";
    fs::create_dir_all(top.join("tree/inner"))?;
    shell::stdout(cluster.mooseng(&["snapshot", "create"]).arg(top.join("tree")).arg("one"))?;
    let handle = Handle::of(File::open(top)?.as_fd(), INNER)?;
    let mount = ExtraMount::start(cluster, "fresh-snapshot", "")?;
    let count = || anyhow::Ok(fs::read_dir(mount.point().join("tree"))?.count());
    ensure!(count()? == 1);
    let directory = handle.open_on(File::open(mount.point())?.as_fd())?;
    let path = fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd()))?;
    ensure!(path == mount.point().join(INNER), "the directory is connected as {}", path.display());
    ensure!(count()? == 1 && count()? == 1, "a listing shows .snapshots");
    drop(directory);
    mount.stop()
}
