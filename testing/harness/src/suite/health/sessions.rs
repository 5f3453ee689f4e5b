//! Evicts a mount that has dirty data.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::doctor::{Doctor, LIMIT};
use crate::{shell, wait};

const SYNCED: [u8; 8192] = [1; 8192];

pub(super) fn evict_a_writer(doctor: &mut Doctor) -> Result<()> {
    doctor.cluster.remount_with("dirty_expire_ms", "3600000")?;
    let mount = doctor.cluster.mount_point().to_owned();
    let listed = doctor.json(&["session", "list"])?;
    let session = listed["sessions"].as_array().and_then(|all| all.last()).context("no session")?;
    ensure!(session["state"] == "active" && session["address"] == "127.0.0.1", "the sessions are {listed}");
    let id = session["id"].to_string();

    let mut file = File::create(mount.join("victim"))?;
    file.write_all(&SYNCED)?;
    file.sync_all()?;
    wait::until(LIMIT, "the dry run to name the open file", || {
        Ok(doctor.run(&["session", "evict", &id, "--dry-run"])?.contains("/victim"))
    })?;
    let unconfirmed = shell::finish(&mut doctor.cluster.mooseng(&["session", "evict", &id]), LIMIT)?;
    ensure!(!unconfirmed.status.success() && unconfirmed.stderr.contains("--yes"), "{}", unconfirmed.stderr);
    doctor.run(&["session", "list", &id]).context("the session has ended without a confirmation")?;

    write_until_evicted(doctor, &id, &mut file)?;
    drop(file);
    doctor.expect("LOST_AND_FOUND", "")?;
    ensure!(fs::read(mount.join("victim"))? == SYNCED, "the file does not have exactly its synced data");
    fs::remove_dir_all(mount.join("lost+found")).context("the mount does not continue")?;
    ensure!(doctor.run(&["session", "list", &id]).is_err(), "the session is still listed");
    ensure!(doctor.events(&["--kind", "session"])?.len() == 1, "the eviction is not recorded once");
    // A new mount also ends any WRITE_BACK_FAILED of this one.
    doctor.cluster.remount_with("dirty_expire_ms", "5000")
}

/// Starting a program flushes this process's open files, so the command waits as a shell before the data is written.
fn write_until_evicted(doctor: &Doctor, id: &str, file: &mut File) -> Result<()> {
    let evict = doctor.cluster.mooseng(&["session", "evict", id, "--yes"]);
    let mut command = Command::new("sh");
    command.args(["-c", "echo ready && read go && exec \"$@\" > /dev/null", "sh"]);
    command.arg(evict.get_program()).args(evict.get_args()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let (mut go, output) = child.stdin.take().zip(child.stdout.take()).context("a shell without pipes")?;
    BufReader::new(output).read_line(&mut String::new())?;
    let mut error = None;
    let failed = file.write_all(b"dirty").and_then(|()| writeln!(go)).map_err(Into::into).and_then(|()| {
        wait::until(LIMIT, "a write to fail", || {
            error = file.write_all(b"dirty").err();
            Ok(error.is_some())
        })
    });
    drop(go);
    ensure!(child.wait()?.success(), "the eviction has failed");
    failed?;
    ensure!(
        error.as_ref().and_then(std::io::Error::raw_os_error) == Some(libc::EIO),
        "the write gave {error:?}"
    );
    Ok(())
}
