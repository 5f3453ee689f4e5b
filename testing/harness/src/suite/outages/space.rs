//! Fills the only server of a strict class while the rest of the cluster has space, and then stops that server.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::program::Program;
use crate::cluster::{Cluster, Options};
use crate::{shell, wait};

const SERVER: &str = "chunkserver-3";
const DISK_MIB: usize = 48;
const LIMIT: Duration = Duration::from_secs(60);

/// Gives one server a small disk. Returns `false` if this user may not mount one.
pub(super) fn prepare(options: &Options) -> Result<bool> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("the full class needs root, to mount a small disk");
        return Ok(false);
    }
    let disk = options.data.join(SERVER).join("disk");
    fs::create_dir_all(&disk)?;
    shell::stdout(
        Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={DISK_MIB}m"), "tmpfs"]).arg(&disk),
    )?;
    Ok(true)
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let config = cluster.config(SERVER);
    let text = fs::read_to_string(&config)?;
    let rest: Vec<&str> = text.lines().filter(|line| !line.starts_with("labels")).collect();
    fs::write(&config, format!("labels = [\"S\"]\n{}\n", rest.join("\n")))?;
    cluster.replace(SERVER, |_| Ok(()))?;
    let directory = cluster.mount_point().join("strict");
    fs::create_dir(&directory)?;
    wait::until(LIMIT, "the class to be accepted", || {
        Ok(shell::finish(&mut cluster.mooseng(&["class", "create", "small", "--keep", "1S:strict"]), LIMIT)?
            .status
            .success())
    })?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "small"]).arg(&directory))?;
    let (path, old) = (directory.join("conf"), "a line of text\n".repeat(7000));

    // Servers that are down are not full.
    cluster.stop_one(SERVER)?;
    let mut writer = Program::start(
        &directory,
        "yes 'a line of text' | head -n 7000 | dd of=conf conv=fsync status=none",
    )?;
    wait::sleep(Duration::from_secs(4))?;
    let has_waited = writer.is_running()?;
    cluster.restart(SERVER)?;
    ensure!(writer.finish()? && has_waited, "a write did not wait for the only server of its class");

    for size in [2 << 20, 64 << 10] {
        let fill = |number: usize| {
            write_synced(&directory.join(format!("fill{size}.{number}")), &vec![1; size]).err()
        };
        let error = (0..100).find_map(fill).and_then(|error| error.raw_os_error());
        ensure!(error == Some(libc::ENOSPC), "filling the class ended with {error:?}");
    }
    let sed = Program::start(&directory, "sed -i s/line/LINE/ conf 2>/dev/null")?.finish()?;
    let expected = if sed { old.replace("line", "LINE") } else { old };
    ensure!(fs::read_to_string(&path)? == expected, "sed -i (success: {sed}) damaged the file");
    // The shell ignores the result of close.
    let script = "printf '%4000000s' '' > tmp 2>/dev/null || true; mv tmp conf 2>/dev/null";
    ensure!(!Program::start(&directory, script)?.finish()?, "a file that lost data replaced another one");
    ensure!(fs::read_to_string(&path)? == expected, "the old file is gone");
    Ok(())
}
