//! `bench --suite import`: copies a tree and a large file out of MooseFS, with `mooseng import` and with `rsync`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::target::Target as _;
use super::{BenchArgs, moosefs};
use crate::cluster::{Cluster, Options};
use crate::shell;

const ROUNDS: usize = 3;
const LIMIT: Duration = Duration::from_secs(1800);
const FILL: &str = "mkdir tree large; head -c 512M /dev/urandom >large/file
    (cd /usr; find include -type f | sort | head -n \"$FILES\" | tar cT -) | tar xC tree; sleep 3";
const IMPORT: &str = r#""$MOOSENG" import --clock-skew 0s . "$TO-import""#;
const RSYNC: &str = r#"rsync -aHAX ./ "$TO-rsync"; "$MOOSENG" sync "$TO-rsync""#;
const LOADS: [(&str, &str); 5] = [
    ("import", IMPORT),
    ("rsync", RSYNC),
    ("import again", IMPORT),
    ("rsync again", RSYNC),
    ("only read", "find . -type f -print0 | xargs -0 -P16 -n64 cat >/dev/null"),
];

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let (binary, mut peer) = (args.binary(root)?, moosefs::start(&scratch.join("moosefs"), 3, false)?);
    let source = peer.enter()?;
    let options = Options {
        binary,
        data: scratch.join("data"),
        mount: scratch.join("mnt"),
        port_base: args.port_base,
        masters: 3,
        chunkservers: 3,
    };
    let _cluster = Cluster::start(&options)?;
    let time = |script: &str, directory: &str, round: usize| {
        let (mut sh, start) = (Command::new("sh"), Instant::now());
        sh.args(["-ec", script]).current_dir(source.join(directory)).env("FILES", args.files().to_string());
        sh.env("MOOSENG", &options.binary).env("MOOSENG_DATA", &options.data).env("XDG_STATE_HOME", scratch);
        shell::stdout_within(sh.env("TO", options.mount.join(format!("{directory}-{round}"))), LIMIT)
            .map(|_| start.elapsed().as_secs_f64())
    };
    time(FILL, ".", 0)?;
    for (directory, round) in
        ["tree", "large"].into_iter().flat_map(|it| (1..=ROUNDS).map(move |round| (it, round)))
    {
        // A new mount has nothing in its caches.
        let times = LOADS.iter().map(|(name, script)| {
            peer.remount().and_then(|()| Ok(format!("{name} {:.2} s", time(script, directory, round)?)))
        });
        println!("{directory}, round {round}: {}", times.collect::<Result<Vec<_>>>()?.join(", "));
    }
    Ok(())
}
