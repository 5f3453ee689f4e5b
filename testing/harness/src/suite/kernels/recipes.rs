//! The checks that change a whole machine, and so run only in a guest. Most follow docs/platforms.md word for word.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::cluster::{Cluster, Options};
use crate::extra_mount::{self, ExtraMount};
use crate::shell;
use crate::suite::{Context, manual};

/// Each has a script in `testing/harness/guest`.
pub(super) const NAMES: [&str; 7] = ["fallbacks", "requests", "crash", "nfs", "samba", "luks", "memory"];
const PAGE: &str = "platforms.md";
const LIMIT: Duration = Duration::from_secs(20 * 60);

pub(super) fn run(context: &Context) -> Result<()> {
    let is_selected = context.step_filter(&NAMES)?;
    let recipes = context.scratch.join("recipes");
    fs::create_dir_all(&recipes)?;
    for (file, heading) in [("nfs", "NFS"), ("samba", "Samba"), ("luks", "Encrypting disks")] {
        fs::write(recipes.join(file), manual::script(&context.root, PAGE, heading)?)?;
    }
    fs::write(recipes.join("smb.conf"), manual::listing(&context.root, PAGE, "ini")?)?;
    for name in NAMES.into_iter().filter(|name| is_selected(name)) {
        let mut script = Command::new("bash");
        script.arg(context.root.join(format!("testing/harness/guest/{name}.sh"))).env("RECIPES", &recipes);
        match name {
            // It starts its cluster on the encrypted disk.
            "luks" => shell::visible(&mut script, LIMIT)?,
            _ => with_cluster(context, &mut script)?,
        }
    }
    Ok(())
}

/// Runs a script on a machine that has joined a cluster, and has two mounts of it.
fn with_cluster(context: &Context, script: &mut Command) -> Result<()> {
    let mut cluster = Cluster::start(&Options { masters: 1, chunkservers: 2, ..context.options() })?;
    let other = ExtraMount::start(&cluster, "other", "")?;
    let own = fs::read_to_string(cluster.config("mount"))?;
    fs::create_dir_all("/etc/mooseng")?;
    fs::write(
        "/etc/mooseng/mount.toml",
        extra_mount::configuration(&own, "joined", Path::new("/mnt/mooseng"), ""),
    )?;
    script.env("DATA", cluster.data()).env("A", cluster.mount_point()).env("B", other.point());
    shell::visible(script.env("SUPERVISOR_OF_B", other.pid().to_string()), LIMIT)
        .with_context(|| cluster.log_tails())?;
    other.stop()?;
    cluster.stop()
}
