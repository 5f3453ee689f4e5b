//! Mounts whose export or cluster changes.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;

use super::{Bed, expect_content, large, names};
use crate::extra_mount::ExtraMount;
use crate::suite::testbed::{eventually, expect_errno, write_synced};

/// Waits until a mount can no longer create a file, and returns the error.
fn await_refusal(top: &Path) -> Result<i32> {
    eventually("a refusal", || {
        let result =
            write_synced(&top.join("probe"), b"x").and_then(|()| Ok(fs::remove_file(top.join("probe"))?));
        let error = result.err().context("the mount still writes")?;
        error.downcast_ref::<std::io::Error>().and_then(std::io::Error::raw_os_error).context("no errno")
    })
}

/// Fails unless a mount with this credential ends at once, and its log has this reason.
fn expect_no_mount(bed: &Bed, export: &str, reason: &str) -> Result<()> {
    let error = bed.mount(export).err().with_context(|| format!("{export} was mounted"))?;
    let log = fs::read_to_string(bed.cluster.data().join(format!("log/{export}.log")))?;
    let last = log.lines().last().unwrap_or_default();
    ensure!(error.root_cause().to_string().contains("ended") && last.contains(reason), "{export}: {last}");
    Ok(())
}

pub(super) fn networks(bed: &Bed) -> Result<()> {
    // The clients of this suite come from 127.0.0.1.
    let full = bed.directory("net")?;
    bed.create("net", "net", &["--network", "127.0.9.0/24"])?;
    expect_no_mount(bed, "net", "network")?;
    bed.cluster.admin(&["export", "change", "net", "--network", "127.0.9.0/24,127.0.0.1-127.0.0.6"])?;
    let mount = bed.mount("net")?;
    write_synced(&mount.point().join("before"), &large(1))?;
    bed.cluster.admin(&["export", "change", "net", "--network", "127.0.0.2"])?;
    await_refusal(mount.point())?;
    bed.cluster.admin(&["export", "change", "net", "--any-network"])?;
    eventually("the mount to be admitted again", || write_synced(&mount.point().join("after"), &large(2)))?;
    expect_content(&full.join("before"), &large(1))?;
    expect_content(&full.join("after"), &large(2))
}

pub(super) fn change(bed: &Bed) -> Result<()> {
    let (full, mount) = bed.export("changing", &["--squash", "none"])?;
    let top = mount.point();
    write_synced(&top.join("file"), &large(1))?;
    bed.cluster.admin(&["export", "change", "changing", "--read-only"])?;
    let errno = await_refusal(top)?;
    ensure!(errno == Errno::ROFS.raw_os_error(), "a write failed with errno {errno}");
    ensure!(write_synced(&top.join("file"), b"x").is_err(), "a file was overwritten");
    expect_content(&top.join("file"), &large(1))?;
    expect_content(&full.join("file"), &large(1))?;

    bed.cluster.admin(&["export", "change", "changing", "--writable", "--squash", "root"])?;
    eventually("the mount to write", || write_synced(&top.join("new"), &large(2)))?;
    ensure!(
        std::os::unix::fs::MetadataExt::uid(&fs::metadata(full.join("new"))?) == 65_534,
        "root is not squashed"
    );
    expect_errno("write to root's file", fs::write(top.join("file"), "x"), Errno::ACCESS.raw_os_error())
}

pub(super) fn removal(bed: &Bed) -> Result<()> {
    let (full, mount) = bed.export("removed", &[])?;
    let idle = ExtraMount::start_with_certificate(&bed.cluster, "removed-idle", &bed.credential("removed"))?;
    write_synced(&mount.point().join("file"), &large(1))?;
    bed.cluster.refuses(&["export", "remove", "removed"], "--yes")?;
    bed.cluster.admin(&["export", "remove", "removed", "--dry-run"])?;
    write_synced(&mount.point().join("still"), b"x")?;
    bed.cluster.admin(&["export", "remove", "removed", "--yes"])?;
    await_refusal(mount.point())?;
    eventually("the idle mount's refusal", || fs::metadata(idle.point()).err().context("it still answers"))?;
    crate::shell::stdout(bed.cluster.mooseng(&["umount"]).arg(idle.point()))?;
    drop(mount);
    expect_content(&full.join("file"), &large(1))?;
    // A new export of the same name does not revive the old credential.
    bed.cluster.admin(&[
        "export",
        "create",
        "removed",
        "/removed",
        "--output",
        &bed.credential("removed-again"),
    ])?;
    expect_no_mount(bed, "removed", "export")
}

/// A new leader must still know that the export has files whose other names are outside, or gone.
pub(super) fn failover(bed: &mut Bed) -> Result<()> {
    let outside = bed.directory("links-outside")?;
    let (full, mount) = bed.export("links", &["--squash", "none"])?;
    let top = mount.point();
    write_synced(&outside.join("shared"), &large(1))?;
    fs::hard_link(outside.join("shared"), full.join("shared"))?;
    fs::create_dir(top.join("d"))?;
    write_synced(&top.join("first"), &large(2))?;
    fs::hard_link(top.join("first"), top.join("d/second"))?;
    fs::remove_file(top.join("first"))?;
    write_synced(&top.join("unlinked"), &large(3))?;
    let open = |name: &str| fs::File::options().read(true).write(true).open(top.join(name));
    let files = [open("shared")?, open("d/second")?, open("unlinked")?];
    fs::remove_file(top.join("unlinked"))?;
    fs::File::open(top)?.sync_all()?;

    let leader = bed.cluster.wait_for_cell("/", |cell| cell.leader.is_some())?.leader.unwrap_or_default();
    bed.cluster.kill(&leader)?;
    for (seed, file) in (1..).zip(&files) {
        let (mut expected, mut found) = (large(seed), large(0));
        expected[..3].copy_from_slice(b"new");
        std::os::unix::fs::FileExt::write_all_at(file, b"new", 0)
            .with_context(|| format!("write file {seed}"))?;
        file.sync_all().with_context(|| format!("sync file {seed}"))?;
        std::os::unix::fs::FileExt::read_exact_at(file, &mut found, 0)?;
        ensure!(found == expected, "file {seed} has other content");
    }
    ensure!(fs::read(outside.join("shared"))?.starts_with(b"new"));
    fs::hard_link(top.join("shared"), top.join("d/third"))?;
    ensure!(names(&full.join("d"))? == ["second", "third"]);
    drop(files);
    bed.cluster.restart(&leader)?;
    mount.stop()
}

pub(super) fn client_key(bed: &mut Bed) -> Result<()> {
    let (_, confined) = bed.export("keyless", &[])?;
    let state = || {
        Ok::<_, anyhow::Error>(
            bed.cluster.admin_json::<serde_json::Value>(&["export", "list"])?["client_key"].clone(),
        )
    };
    let key = format!("client_key_file = {:?}", bed.cluster.data().join("client.key").display().to_string());
    let with_key = ExtraMount::start(&bed.cluster, "with-key", &key)?;
    write_synced(&with_key.point().join("at-the-root"), b"x")?;
    ensure!(state()? == "active");
    bed.cluster.admin(&["export", "remove", "client-key", "--yes", "--force"])?;
    ensure!(state()? == "revoked");
    await_refusal(with_key.point())?;
    drop(with_key);
    ensure!(ExtraMount::start(&bed.cluster, "with-key", &key).is_err(), "the revoked key still mounts");
    // Neither an export's certificate nor the unconfined one of the cluster's own mount depends on the key.
    write_synced(&confined.point().join("file"), &large(1))?;
    expect_content(&bed.full("keyless/file"), &large(1))?;
    confined.stop()
}
