//! A mount that freezes with write leases stops no snapshot, and loses nothing when it returns.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::shell;
use crate::suite::testbed::write_synced;

const LENGTH: usize = 300_000;
/// The files: one has a chunk of its own, one a patch, and one an open tail.
const NAMES: [&str; 3] = ["own", "patched", "log"];

/// An open file, and what it has been given.
struct Writer {
    file: File,
    content: Vec<u8>,
}

impl Writer {
    fn open(path: &Path) -> Result<Self> {
        Ok(Self { file: File::options().write(true).open(path)?, content: fs::read(path)? })
    }

    fn write(&mut self, offset: usize, value: u8) -> Result<()> {
        self.content.resize(self.content.len().max(offset + 100), 0);
        self.content[offset..offset + 100].fill(value);
        Ok(self.file.write_all_at(&[value; 100], offset as u64)?)
    }
}

/// Starts a shell that takes the snapshots `1` and `2` at the end of its input. A process that is started later would
/// close the inherited files, and wait for the frozen mount.
fn prepare_snapshots(cluster: &Cluster) -> Result<Child> {
    let (create, mut shell) = (cluster.mooseng(&["snapshot", "create", "/frozen"]), Command::new("sh"));
    shell.args(["-c", r#"cat; "$@" 1 && "$@" 2"#, "sh"]).arg(create.get_program()).args(create.get_args());
    shell.envs(create.get_envs().filter_map(|(name, value)| Some((name, value?))));
    Ok(shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
}

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let (top, mount) = (cluster.mount_point().join("frozen"), ExtraMount::start(cluster, "frozen", "")?);
    let snapshot = |words: &[&str]| shell::stdout(&mut cluster.mooseng(&[&["snapshot"], words].concat()));
    fs::create_dir(&top)?;
    write_synced(&top.join("patched"), &vec![1; LENGTH])?;
    snapshot(&["create", "/frozen", "base"])?;
    ["own", "log"].into_iter().try_for_each(|name| write_synced(&top.join(name), &vec![1; LENGTH]))?;

    let mut taker = prepare_snapshots(cluster)?;
    let open = |name| Writer::open(&mount.point().join("frozen").join(name));
    let mut writers = NAMES.into_iter().map(open).collect::<Result<Vec<_>>>()?;
    for step in 0..5 {
        for (writer, offset) in writers.iter_mut().zip([1000, 1000, LENGTH + step * 100]) {
            writer.write(offset, 2 + step as u8)?;
            writer.file.sync_data()?;
        }
    }
    let synced: Vec<Vec<u8>> = writers.iter().map(|writer| writer.content.clone()).collect();
    mount.signal(Signal::STOP);
    drop(taker.stdin.take());
    let taken = taker.wait_with_output();
    mount.signal(Signal::CONT);
    let taken = taken?;
    ensure!(taken.status.success(), "the snapshots failed: {}", String::from_utf8_lossy(&taken.stderr));

    for ((mut writer, name), synced) in writers.into_iter().zip(NAMES).zip(synced) {
        writer.write(1050, 9)?;
        writer.file.sync_all()?;
        ensure!(fs::read(top.join(name))? == writer.content, "{name} lacks what its writer has synced");
        for snapshot in ["1", "2"] {
            let kept = fs::read(top.join(".snapshots").join(snapshot).join(name))?;
            ensure!(kept == synced, "{name} in snapshot {snapshot} is not what had been synced");
        }
    }
    mount.stop()?;
    snapshot(&["remove", "/frozen", "base", "1", "2"])?;
    Ok(fs::remove_dir_all(top)?)
}
