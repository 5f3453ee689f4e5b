//! POSIX ACLs and inode flags, with the real tools and as several users: compared with a local file system, and seen
//! from a second mount.

mod containers;
mod scripts;
mod shared;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::{Context, Outcome};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::shell;

const SCRIPT_LIMIT: Duration = Duration::from_secs(180);
/// `as USER GROUP COMMAND` runs a command without privileges. Ids from 60001 on have no names.
const PRELUDE: &str = r#"umask 022; export LC_ALL=C
as() { u=$1 g=$2; shift 2; setpriv --reuid $u --regid $g --clear-groups --inh-caps=-all sh -c "$*"; }
"#;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("acting as other users needs root".into()));
    }
    let local = context.scratch.join("local");
    fs::create_dir_all(&local)?;
    if let Err(error) =
        sh(&local, "touch probe; setfacl -m u:60001:r probe; chattr +a probe; chattr -a probe")
    {
        return Ok(Outcome::Skipped(format!("the local file system lacks ACLs or flags: {error:#}")));
    }
    let mut cluster = Cluster::start(&Options { masters: 1, chunkservers: 2, ..context.options() })?;
    let exclusive = ExtraMount::start(&cluster, "exclusive", EXCLUSIVE)?;
    let mounts = [cluster.mount_point(), exclusive.point()];
    for (name, script) in [("acls", scripts::ACLS), ("flags", scripts::FLAGS), ("copies", scripts::COPIES)] {
        let expected = transcript(&local.join(name), script)?;
        for (number, mount) in mounts.into_iter().enumerate() {
            compare(&transcript(&mount.join(format!("{name}-{number}")), script)?, &expected, mount)?;
        }
        println!("acl: {name}: {} commands behave as on a local file system", expected.len());
    }
    containers::run(&cluster, &local)?;
    shared::dirty_pages_precede_flag(mounts)?;
    exclusive.stop()?;
    shared::run(&cluster, &context.binary)?;

    let listing = "getfacl -Rn acls-0";
    let before = sh(cluster.mount_point(), listing)?;
    cluster.remount()?;
    ensure!(
        sh(cluster.mount_point(), listing)? == before,
        "the masters store other ACLs than the mount showed"
    );
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

/// Runs commands in a directory, until one fails, and returns their output.
fn sh(directory: &Path, script: &str) -> Result<String> {
    let script = format!("{PRELUDE}set -e; {script}");
    shell::stdout_within(Command::new("sh").arg("-c").arg(script).current_dir(directory), SCRIPT_LIMIT)
}

/// Runs each line of a script in a new directory. Returns each line with its output and exit status.
fn transcript(directory: &Path, script: &str) -> Result<Vec<String>> {
    fs::create_dir(directory)?;
    let lines: Vec<&str> = script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let commands = lines.iter().map(|line| format!("({line}) 2>&1; echo \"status $?\"; echo @@\n"));
    let output = sh(directory, &format!("set +e; chmod 777 .\n{}", commands.collect::<String>()));
    // Flagged files would survive the removal of the scratch directory.
    shell::clean_up(Command::new("chattr").args(["-R", "-f", "-ia"]).arg(directory), SCRIPT_LIMIT);
    let output = output?;
    let results: Vec<_> = output.split_terminator("@@\n").collect();
    ensure!(results.len() == lines.len(), "{} results of {} commands:\n{output}", results.len(), lines.len());
    ensure!(!output.contains("status 127"), "a program is missing:\n{output}");
    Ok(lines.iter().zip(results).map(|(line, result)| format!("$ {line}\n{result}")).collect())
}

fn compare(found: &[String], expected: &[String], mount: &Path) -> Result<()> {
    let differing = found.iter().zip(expected).filter(|(found, expected)| found != expected);
    let differing: String = differing.map(|(found, local)| format!("{found}but locally {local}\n")).collect();
    if !differing.is_empty() {
        bail!("{}:\n{differing}", mount.display());
    }
    Ok(())
}
