//! `mooseng cell create`, `list`, `show` and `remove`, and what they refuse.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::regions::{Proxied, Stretched as _};
use crate::suite::testbed::{eventually, write_synced};

fn paths(cluster: &Cluster) -> Result<Vec<String>> {
    Ok(cluster.cells()?.into_iter().map(|cell| cell.path).collect())
}

/// A new cluster has `/local` in its first region, and `up` says so.
pub(super) fn example(regions: &Proxied) -> Result<()> {
    let output = regions.cluster.output()?;
    let is_announced = output.lines().any(|line| line.contains("/local") && line.contains("east"));
    ensure!(is_announced, "`up` does not describe /local:\n{output}");
    let cell = regions.cluster.wait_for_cell("/local", |cell| cell.has_voters(&[1]))?;
    ensure!(cell.region.as_deref() == Some("east") && cell.phase == "active", "/local is {cell:?}");
    Ok(())
}

pub(super) fn create(regions: &Proxied) -> Result<()> {
    let (cluster, top) = (&regions.cluster, regions.mount_point("east").join("create"));
    for name in ["full/child", "empty"] {
        fs::create_dir_all(top.join(name))?;
    }
    fs::set_permissions(top.join("empty"), Permissions::from_mode(0o2751))?;
    write_synced(&top.join("file"), b"content")?;
    let before = paths(cluster)?;
    for (path, reason) in [
        ("/create/full", "not empty"),
        ("/create/file", "not a directory"),
        ("/create/missing/child", "does not exist"),
        ("/", "cell 0"),
        ("/local", "already"),
        ("/local/nested", "nested"),
    ] {
        cluster.refuses(&["cell", "create", path, "--region", "west"], reason)?;
    }
    for (args, reason) in [
        (&[][..], "--region"),
        (&["--region", "mars"], "unknown region"),
        (&["--region", "west", "--masters", "master-9"], "master-9"),
    ] {
        cluster.refuses(&[&["cell", "create", "/create/new"], args].concat(), reason)?;
    }
    cluster.admin(&["cell", "create", "/create/new", "--region", "west", "--dry-run"])?;
    ensure!(paths(cluster)? == before, "a dry run or a refusal changed the cells");
    ensure!(!top.join("new").exists(), "a dry run or a refusal made a directory");

    // The mount has the directory in its caches.
    cluster.admin(&["cell", "create", "/create/empty", "--region", "west"])?;
    let cell = cluster.wait_for_cell("/create/empty", |cell| cell.has_voters(&[2]))?;
    let mode = fs::metadata(top.join("empty"))?.mode() & 0o7777;
    ensure!(mode == 0o2751, "the root of the cell has mode {mode:o}");
    write_synced(&top.join("empty/file"), b"content")?;
    let inode = fs::metadata(top.join("empty/file"))?.ino();
    let found = mooseng_types::InodeId::from_raw(inode).cell().raw();
    ensure!(u32::from(found) == cell.cell, "a new file is in cell {found}, and not in {}", cell.cell);
    for name in ["/create/empty", &cell.cell.to_string()] {
        let shown = cluster.admin(&["cell", "show", name])?;
        let is_complete = ["/create/empty", "west", "master-2"].iter().all(|word| shown.contains(word));
        ensure!(is_complete, "`cell show {name}` prints:\n{shown}");
    }
    cluster.refuses(&["cell", "show", "999"], "999")
}

pub(super) fn remove(regions: &Proxied) -> Result<()> {
    let (cluster, top) = (&regions.cluster, regions.mount_point("west").join("remove"));
    let create = || {
        cluster.admin(&["cell", "create", "/remove", "--region", "west"])?;
        cluster.wait_for_cell("/remove", |cell| cell.has_voters(&[2]))
    };
    let expect_removed = || {
        eventually("the cell to be removed", || {
            ensure!(!paths(cluster)?.iter().any(|path| path == "/remove"), "it is still listed");
            ensure!(fs::read_dir(&top)?.count() == 0, "the directory has entries");
            Ok(())
        })
    };
    let remove = ["cell", "remove", "/remove", "--yes"];
    cluster.refuses(&["cell", "remove", "0", "--yes", "--force"], "root")?;
    let first = create()?.cell;
    write_synced(&top.join("file"), &[7; 100_000])?;
    cluster.refuses(&remove, "not empty")?;
    // Without a trash, only the open file keeps the cell from being empty.
    cluster.admin(&["class", "create", "untrashed", "--keep", "2", "--trash-retention", "0"])?;
    cluster.admin_eventually(&["file", "class", "--set", "untrashed", "-r", &top.to_string_lossy()])?;
    let open = File::open(top.join("file"))?;
    fs::remove_file(top.join("file"))?;
    cluster.refuses(&remove, "not empty")?;
    write_synced(&top.join("after-refusal"), b"the cell accepts writes")?;
    fs::remove_file(top.join("after-refusal"))?;
    drop(open);
    cluster.admin_eventually(&remove)?;
    expect_removed()?;

    ensure!(create()?.cell > first, "the id of cell {first} was reused");
    write_synced(&top.join("file"), &[8; 100_000])?;
    cluster.admin(&["cell", "remove", "/remove", "--force", "--dry-run"])?;
    ensure!(fs::read(top.join("file"))? == [8; 100_000], "a dry run changed a file");
    cluster.admin(&[&remove[..], &["--force"]].concat())?;
    expect_removed()?;
    write_synced(&top.join("ordinary"), b"content")?;
    let moved = top.with_file_name("removed");
    fs::rename(&top, &moved)?;
    Ok(fs::remove_dir_all(moved)?)
}
