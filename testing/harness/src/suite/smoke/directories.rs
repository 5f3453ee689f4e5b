//! Checks a directory's attributes after namespace changes: they arrive with the reply, cost no extra request, and are
//! never stale.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::shell;

const NAMES: u64 = 100;
/// Files in a listing: the kernel reads it in several batches, and one fetch covers more than the first.
const LISTED: u32 = 1500;
/// Allowance for unrelated requests: the kernel revalidates entries after a second.
const OTHERS_MAX: u64 = 20;

#[derive(Deserialize)]
struct Status {
    masters: Vec<Master>,
}

#[derive(Deserialize)]
struct Master {
    #[serde(rename = "door")]
    rpc_metrics: RpcMetrics,
}

#[derive(Deserialize)]
struct RpcMetrics {
    requests: BTreeMap<String, Count>,
}

#[derive(Deserialize)]
struct Count {
    requests: u64,
}

/// Returns how many requests of this kind the masters have served.
fn request_count(cluster: &Cluster, kind: &str) -> Result<u64> {
    let text = shell::stdout(&mut cluster.mooseng(&["cluster", "status", "--json"]))?;
    let status: Status = serde_json::from_str(&text)?;
    let of = |master: &Master| master.rpc_metrics.requests.get(kind).map_or(0, |count| count.requests);
    Ok(status.masters.iter().map(of).sum())
}

pub(super) fn run(cluster: &Cluster, top: &Path) -> Result<()> {
    let dir = top.join("directories");
    fs::create_dir(&dir)?;
    let (before, lookups) =
        (request_count(cluster, "GetAttrRequest")?, request_count(cluster, "LookupRequest")?);
    for number in 0..NAMES {
        let (file, sub) = (dir.join(format!("f{number}")), dir.join(format!("d{number}")));
        File::create(&file)?;
        fs::create_dir(&sub)?;
        fs::rename(&file, sub.join("f"))?;
        fs::remove_file(sub.join("f"))?;
        fs::remove_dir(&sub)?;
    }
    let more = request_count(cluster, "GetAttrRequest")? - before;
    println!(
        "smoke: {} namespace changes cost {more} attribute requests and {} lookups",
        5 * NAMES,
        request_count(cluster, "LookupRequest")? - lookups
    );
    ensure!(more <= OTHERS_MAX, "{} namespace changes cost {more} attribute requests", 5 * NAMES);
    own_changes_are_visible(&dir)?;
    listing_keeps_newer_attributes(cluster, &dir)
}

/// Checks that a change made during a listing is not overwritten by the listing's older attributes. Uses a fresh mount,
/// whose kernel has none of the files cached.
fn listing_keeps_newer_attributes(cluster: &Cluster, dir: &Path) -> Result<()> {
    let listed = dir.join("listed");
    fs::create_dir(&listed)?;
    (0..LISTED).try_for_each(|number| File::create(listed.join(number.to_string())).map(drop))?;
    let mount = ExtraMount::start(cluster, "listing", "")?;
    let listed = mount.point().join(listed.strip_prefix(cluster.mount_point())?);
    let mut entries = fs::read_dir(&listed)?;
    // A stat during a listing also fetches the attributes of the other entries.
    entries.next().context("an empty directory")??.metadata()?;
    let changed: Vec<_> = (0..LISTED).step_by(10).map(|number| listed.join(number.to_string())).collect();
    for path in &changed {
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
    }
    entries.try_for_each(|entry| entry.map(drop))?;
    for path in &changed {
        let found = fs::metadata(path)?.permissions().mode() & 0o777;
        ensure!(found == 0o600, "{}: a listing restored the stale mode {found:o}", path.display());
    }
    mount.stop()
}

/// Checks that a program sees its own changes to a directory immediately, despite concurrent namespace changes.
fn own_changes_are_visible(dir: &Path) -> Result<()> {
    thread::scope(|scope| {
        let names = scope.spawn(|| -> Result<()> {
            for number in 0..3 * NAMES {
                let path = dir.join(format!("n{number}"));
                File::create(&path)?;
                fs::remove_file(&path)?;
            }
            Ok(())
        });
        let moves = scope.spawn(|| -> Result<()> {
            let sub = dir.join("sub");
            for number in 0..NAMES {
                fs::create_dir(&sub)?;
                File::create(sub.join("f"))?;
                fs::remove_file(sub.join("f"))?;
                let moved = dir.join(format!("moved{number}"));
                let before = fs::metadata(&sub)?.ctime_nsec();
                fs::rename(&sub, &moved)?;
                let now = fs::metadata(&moved)?;
                ensure!(now.ctime_nsec() != before, "a rename did not update the directory's ctime");
                let open = File::open(&moved)?;
                fs::remove_dir(&moved)?;
                ensure!(open.metadata()?.nlink() == 0, "a removed directory has links");
            }
            Ok(())
        });
        for number in 0..2 * NAMES {
            let mode = if number % 2 == 0 { 0o700 } else { 0o755 };
            fs::set_permissions(dir, Permissions::from_mode(mode))?;
            let found = fs::metadata(dir)?.permissions().mode() & 0o777;
            ensure!(found == mode, "chmod to {mode:o} is seen as {found:o}");
        }
        for done in [names.join(), moves.join()] {
            done.unwrap_or_else(|_| Err(anyhow!("a thread has panicked")))?;
        }
        Ok(())
    })
    .context("during concurrent namespace changes")
}
