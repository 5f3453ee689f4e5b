//! Restores files: single paths from a snapshot, and whole trees from the backups that the manual's scripts make.

use std::fs;
use std::process::Command;

use anyhow::Result;

use super::{Context, Outcome, minutes};
use crate::shell;

const STEPS: [&str; 3] = ["paths", "tar", "borg"];
const PROGRAMS: [&str; 7] = ["borg", "chattr", "python3", "setfacl", "setfattr", "setpriv", "tar"];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() || !PROGRAMS.into_iter().all(shell::has_program) {
        return Ok(Outcome::Skipped(format!("needs root, {}", PROGRAMS.join(", "))));
    }
    let is_wanted = context.step_filter(&STEPS)?;
    let seed = context.seed();
    println!("file_restores: seed {seed}");
    let cluster = context.cluster()?;
    let tools = context.scratch.join("bin");
    fs::create_dir(&tools)?;
    // Other users must be able to run it.
    fs::copy(&context.binary, tools.join("mooseng"))?;
    for step in STEPS.into_iter().filter(|step| is_wanted(step)) {
        let script = context.root.join(format!("testing/harness/src/suite/file_restores/check_{step}.py"));
        let mut python = Command::new("python3");
        python.arg("-B").arg(script).current_dir(&context.scratch);
        python
            .env("CHECKOUT", &context.root)
            .env("TOOLS", &tools)
            .env("MOUNT", cluster.mount_point())
            .env("MOOSENG_DATA", cluster.data())
            .env("SEED", seed.to_string())
            .env("DAYS", context.scale("2", "12"));
        shell::visible(&mut python, minutes(20))?;
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}
