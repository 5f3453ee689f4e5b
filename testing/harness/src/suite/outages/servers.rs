//! Stops all chunkservers for longer than a minute. Programs wait and then continue, and metadata stays usable meanwhile.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::program::Program;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::{shell, wait};

/// Longer than any timeout of the client.
const OUTAGE: Duration = Duration::from_secs(75);
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(cluster: &Cluster, scratch: &Path) -> Result<()> {
    let (here, other) = (cluster.mount_point(), ExtraMount::start(cluster, "mount-other", "")?);
    let [old, new] = [1, 2].map(|seed| Random::seeded(seed).bytes(105_000));
    let source = scratch.join("new");
    fs::write(&source, &new)?;
    for directory in ["copy", "replace", "database", "names"] {
        fs::create_dir(here.join(directory))?;
    }
    fs::write(here.join("replace/file"), &old)?;
    let mut database = Program::spawn(Command::new("sqlite3").args(["-bail", "db"]), &here.join("database"))?;
    database.send("create table t(x); insert into t values (randomblob(50000)); select 'ready';")?;
    ensure!(database.line()? == "ready", "SQLite did not start");

    let servers: Vec<u32> = (1..=cluster.chunkservers())
        .map(|number| cluster.pid(&format!("chunkserver-{number}")))
        .collect::<Result<_>>()?;
    servers.iter().for_each(|pid| shell::signal(*pid, Signal::STOP));
    let during = || -> Result<[Program; 3]> {
        let copy = Program::start(&here.join("copy"), &format!("cp {source:?} file"))?;
        let mut replace = Program::start(&here.join("replace"), &format!("cp {source:?} tmp; mv tmp file"))?;
        database.send(
            "insert into t values (randomblob(50000)); select count(*) from t; pragma integrity_check;",
        )?;
        wait::sleep(OUTAGE / 2)?;
        // The other mount waits for the closed file, and its other changes go on all the same.
        let reader = Program::start(other.point(), &format!("cmp {source:?} copy/file"))?;
        wait::sleep(Duration::from_secs(1))?;
        shell::stdout_within(Command::new("mkdir").arg(other.point().join("names/made")), LIMIT)?;
        wait::sleep(OUTAGE / 2)?;
        ensure!(replace.is_running()?, "a rename replaced a file with one that is not stored");
        Ok([copy, replace, reader])
    };
    let programs = { during }();
    servers.iter().for_each(|pid| shell::signal(*pid, Signal::CONT));

    for program in programs? {
        ensure!(program.finish()?, "a program failed after the outage");
    }
    let rows = [database.line()?, database.line()?];
    ensure!(rows == ["2", "ok"] && database.finish()?, "SQLite returned {rows:?}");
    for name in ["copy/file", "replace/file"] {
        ensure!(fs::read(other.point().join(name))? == new, "{name} lacks what was copied");
    }
    other.stop()
}
