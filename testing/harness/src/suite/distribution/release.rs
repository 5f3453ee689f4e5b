//! Runs the task `publish` in a tagged clone, with a stand-in for GitHub's command.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::shell;
use crate::suite::Context;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const LIMIT: Duration = Duration::from_secs(150 * 60);
/// Stands in for `gh`. It copies the attached files to `$UPLOADS`.
const GH: &str = r#"#!/bin/sh
[ "$1 $2 $3" = "release create $TAG" ] || exit 2
for argument; do [ ! -f "$argument" ] || cp "$argument" "$UPLOADS"; done
"#;
/// Checks out the last commit of `$0` and tags it. The build of an earlier run stays, but any checkout links it again.
const CHECK_OUT: &str = r#"git init -q; git fetch -q --no-tags "$0" HEAD
                           [ "$(git rev-parse HEAD)" = "$(git rev-parse FETCH_HEAD)" ] || git checkout -qf FETCH_HEAD
                           git clean -qfd; git -c tag.gpgSign=false tag -f "$1""#;

/// Leaves the files of the release in `uploads`.
pub(super) fn publish(context: &Context, uploads: &Path) -> Result<()> {
    let tag = format!("v{VERSION}");
    let clone = context.root.join("target/tagged");
    fs::create_dir_all(&clone)?;
    shell::stdout(
        Command::new("sh").args(["-ec", CHECK_OUT]).arg(&context.root).arg(&tag).current_dir(&clone),
    )?;

    let programs = std::path::absolute(context.scratch.join("bin"))?;
    fs::create_dir_all(&programs)?;
    fs::write(programs.join("gh"), GH)?;
    fs::set_permissions(programs.join("gh"), fs::Permissions::from_mode(0o755))?;
    let mut publish = Command::new(format!("/proc/{}/exe", std::process::id()));
    publish.args(["publish", &tag]).current_dir(&clone).env_remove("CARGO_TARGET_DIR");
    publish.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?));
    shell::visible(publish.env("TAG", &tag).env("UPLOADS", uploads), LIMIT)?;

    let mut check = Command::new("sha256sum");
    let checked =
        shell::stdout(check.args(["--check", "SHA256SUMS"]).current_dir(uploads).env("LC_ALL", "C"))?;
    let mut expected = String::new();
    for (debian, machine) in [("amd64", "x86_64"), ("arm64", "aarch64")] {
        let names = [
            format!("mooseng-{VERSION}-linux-{machine}.tar.gz"),
            format!("mooseng-{VERSION}-{debian}.oci.tar"),
            format!("mooseng_{VERSION}_{debian}.deb"),
            format!("mooseng-{VERSION}-1.{machine}.rpm"),
        ];
        expected.extend(names.map(|name| name + ": OK\n"));
    }
    ensure!(checked == expected, "the release has these files:\n{checked}");
    Ok(())
}
