//! A writer of a `2+1` chunk loses two of its servers at once. It must finish when either of them returns, and get an
//! error when their disks are adopted.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::{LENGTH, LIMIT, WRITTEN_BEFORE, name};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::suite::erasure_coding::{begin_shards, data_files, encode_only_directly, info, read_direct};
use crate::{shell, wait};

/// Longer than the writer takes to give up one of the servers.
const OUTAGE: Duration = Duration::from_secs(5);

pub(super) fn writers(options: Options, random: &mut Random) -> Result<()> {
    let options = Options { chunkservers: 3, ..options };
    let mut cluster = Cluster::start(&options)?;
    encode_only_directly(&mut cluster)?;
    shell::stdout(&mut cluster.mooseng(&["class", "create", "coded", "--keep", "@2+1"]))?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "coded"]).arg(&options.mount))?;
    let content = random.bytes(LENGTH);

    // The writer gives up the server with the lower shard first.
    for (returning, absent) in [(0, 1), (1, 0)] {
        let path = options.mount.join(returning.to_string());
        let restart = |cluster: &mut Cluster| cluster.restart(&victims_by_shard(cluster)?[returning]);
        let written = write_through_outage(&mut cluster, &path, &content, restart)
            .with_context(|| format!("only victim {returning} returns"))?;
        ensure!(written.status.success(), "the writer fails after victim {returning} returned: {written:?}");
        ensure!(read_direct(&path)? == content, "data differs after victim {returning} returned");
        let victims = victims_by_shard(&cluster)?;
        cluster.restart(&victims[absent])?;
        wait::until(LIMIT, "all shards", || Ok(info(&cluster, &path)?.is_coded(2, 1)))?;
    }

    let path = options.mount.join("adopted");
    let written = write_through_outage(&mut cluster, &path, &content, adopt_disks).context("adoption")?;
    ensure!(
        String::from_utf8_lossy(&written.stderr).contains("Input/output error"),
        "the writer gets {written:?} after the adoption"
    );
    fs::write(&path, &content)?;
    ensure!(read_direct(&path)? == content, "data differs after the file was written again");
    cluster.kill_all();
    Ok(fs::remove_dir_all(&options.data)?)
}

/// Kills the first two servers in the middle of a file, and applies a remedy later. Returns the writer's result.
fn write_through_outage(
    cluster: &mut Cluster,
    path: &Path,
    content: &[u8],
    remedy: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<Output> {
    // If this process had the file open, each program that it starts would wait in `close`.
    let mut command = Command::new("dd");
    command.args(["bs=1M", "iflag=fullblock", "conv=fsync"]).arg(format!("of={}", path.display()));
    let mut writer = command.env("LC_ALL", "C").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut input = File::from(OwnedFd::from(writer.stdin.take().context("no pipe")?));
    let disk = cluster.data().join(name(0)).join("disk");
    begin_shards(&mut input, &content[..WRITTEN_BEFORE], &disk, 2)?;
    // Both stop at once, so that no write is acknowledged without one of them.
    for server in [name(0), name(1)] {
        shell::signal(cluster.pid(&server)?, Signal::STOP);
    }
    for server in [name(0), name(1)] {
        cluster.kill(&server)?;
    }
    let rest = content[WRITTEN_BEFORE..].to_vec();
    // A writer that fails closes the pipe, and its exit status tells why.
    std::thread::spawn(move || input.write_all(&rest));
    wait::sleep(OUTAGE)?;
    ensure!(writer.try_wait()?.is_none(), "the writer has not waited for its servers");
    remedy(cluster)?;
    wait::until(LIMIT, "the writer to finish", || Ok(writer.try_wait()?.is_some()))?;
    Ok(writer.wait_with_output()?)
}

/// Returns the first two servers, in the order of their shards of the newest chunk.
fn victims_by_shard(cluster: &Cluster) -> Result<Vec<String>> {
    let mut victims = Vec::new();
    for server in [name(0), name(1)] {
        let files = data_files(&cluster.data().join(&server).join("disk"))?;
        let newest = files.iter().filter_map(|file| file.file_name()).max().context("no shard")?;
        victims.push((newest.to_owned(), server));
    }
    victims.sort();
    Ok(victims.into_iter().map(|(_, server)| server).collect())
}

fn adopt_disks(cluster: &mut Cluster) -> Result<()> {
    for server in [name(0), name(1)] {
        let disk = cluster.data().join(server).join("disk");
        let mut command = cluster.mooseng(&["disk", "add", "--config"]);
        shell::stdout(command.arg(cluster.config(&name(2))).arg(disk))?;
    }
    Ok(())
}
