//! Checks that `mooseng up` serves S3 and the web view where FUSE cannot be used, but refuses a bad mount point.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::refused;
use crate::cluster::{Cluster, Options};
use crate::s3::S3;
use crate::suite::Context;
use crate::suite::unmounted::check_web_view;
use crate::{shell, skip};

const NOBODY: u32 = 65_534;
/// Gives a private mount namespace a `/dev` of its own, so that the machine's stays as it is.
const PRIVATE_DEV: &str =
    "mount -t tmpfs tmpfs /dev; mknod -m 666 /dev/null c 1 3; mknod -m 666 /dev/fuse c 10 229";

/// The user, a command that changes the namespace, further arguments of `setpriv`, and what `up` must say.
const CASES: [(u32, &str, &str, &str); 5] = [
    (NOBODY, "rm /dev/fuse", "", "/dev/fuse is missing"),
    (NOBODY, "chmod 600 /dev/fuse", "", "this user cannot access /dev/fuse"),
    (NOBODY, "true", "env PATH=/nowhere", "fusermount3 is missing"),
    (NOBODY, "true", "--no-new-privs", "this system forbids mounting"),
    (0, "true", "--bounding-set=-sys_admin --inh-caps=-all", "this system forbids mounting"),
];

pub(super) fn run(context: &Context) -> Result<()> {
    if !rustix::process::geteuid().is_root() || !shell::has_program("setpriv") {
        skip::note("hiding FUSE needs root and setpriv");
        return Ok(());
    }
    let binary = context.scratch.join("mooseng-confined");
    let options = Options {
        binary,
        port_base: context.port_base,
        masters: 1,
        chunkservers: 2,
        ..context.options_for(2)
    };
    let home = options.data.parent().context("the data directory has no parent")?;
    fs::create_dir_all(&options.mount)?;
    for directory in [home, &options.mount] {
        chown(directory, Some(NOBODY), Some(NOBODY))?;
    }
    // The user may be unable to reach the build directory.
    fs::copy(&context.binary, context.scratch.join("mooseng"))?;
    fs::set_permissions(&context.scratch, Permissions::from_mode(0o755))?;

    // `fusermount3` refuses a directory that the user may not write to.
    confine(&options, NOBODY, "true", "")?;
    let foreign = home.join("foreign");
    fs::create_dir(&foreign)?;
    let mut up = Command::new(&options.binary);
    up.args(["up", "--masters=1", "--chunkservers=2", "--port-base", &options.port_base.to_string()]);
    let error =
        refused("bad mount point (up)", up.arg("--data").arg(&options.data).arg("--mount").arg(foreign))?;
    ensure!(error.contains("no write access"), "the error does not blame the mount point: {error}");

    for (user, change, arguments, reason) in CASES {
        confine(&options, user, change, arguments)?;
        serves(&options, user, reason).context(reason)?;
        println!("bad_start: `up` serves user {user} although {reason}");
    }
    Ok(())
}

/// Writes the script that stands in for the program.
fn confine(options: &Options, user: u32, change: &str, arguments: &str) -> Result<()> {
    let setpriv = format!("setpriv --reuid {user} --regid {user} --clear-groups {arguments}");
    let inner = format!(r#"{PRIVATE_DEV}; {change}; exec {setpriv} "$@""#);
    let outer = format!(r#"exec unshare --mount sh -ec '{inner}' sh "${{0%-confined}}" "$@""#);
    fs::write(&options.binary, format!("#!/bin/sh\n{outer}\n"))?;
    Ok(fs::set_permissions(&options.binary, Permissions::from_mode(0o755))?)
}

fn serves(options: &Options, user: u32, reason: &str) -> Result<()> {
    let mut cluster = Cluster::start_unchecked(options, &[])?;
    let output = cluster.output()?;
    for words in [&format!("not mounted: {reason}"), "--device /dev/fuse", "s3 key create"] {
        ensure!(output.contains(words), "`up` does not say {words:?}: {output}");
    }
    ensure!(!output.contains("mounted at"), "`up` claims a mount: {output}");
    let s3 = S3::for_user(&cluster, user)?;
    s3.put("/bucket", &[])?;
    s3.put("/bucket/key", reason.as_bytes())?;
    ensure!(s3.get("/bucket/key")? == reason.as_bytes(), "the object has other content");
    check_web_view(&cluster)?;
    cluster.stop()
}
