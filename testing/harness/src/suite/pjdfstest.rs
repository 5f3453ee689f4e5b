//! pjdfstest: the POSIX calls on names and attributes. The score may rise by hand (`pjdfstest-score.txt`) and never falls.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::{Context, Outcome, tools};
use crate::shell;

const LIMIT: Duration = Duration::from_secs(200);

/// Features Linux file systems have, and two users that every Debian has.
const CONFIG: &str = r#"[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}

[settings]
naptime = 0.01
allow_remount = false

[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

#[derive(Debug, PartialEq, Eq)]
struct Score {
    failed: u32,
    skipped: u32,
    passed: u32,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("switching users needs root".to_owned()));
    }
    let cluster = context.cluster()?;
    check(context, cluster.mount_point())?;
    Ok(Outcome::Passed)
}

/// Runs pjdfstest below `top`. It needs root.
pub(super) fn check(context: &Context, top: &Path) -> Result<()> {
    let program = tools::PJDFSTEST.install(&context.root)?;
    let wanted = fs::read_to_string(context.root.join("testing/harness/pjdfstest-score.txt"))?;
    let wanted: u32 = wanted.trim().parse().context("pjdfstest-score.txt holds one number")?;
    let config = context.scratch.join("pjdfstest.toml");
    fs::write(&config, CONFIG)?;
    // The dummy users need search permission. The name is short because a socket path is limited to 107 bytes, most of
    // which the test names take.
    let directory = top.join("p");
    fs::create_dir(&directory)?;
    fs::set_permissions(top, fs::Permissions::from_mode(0o755))?;
    let mut test = Command::new(program);
    test.arg("-c")
        .arg(&config)
        .arg("-p")
        .arg(&directory)
        .env("RUST_BACKTRACE", "0")
        .current_dir(&context.scratch);
    let done = shell::finish(&mut test, LIMIT)?;
    for line in done.stdout.lines().filter(|line| line.ends_with("FAILED")) {
        println!("pjdfstest: {line}");
    }
    let Some(score) = done.stdout.lines().find_map(parse) else {
        bail!("no summary:\n{}{}", shell::tail(&done.stdout), shell::tail(&done.stderr));
    };
    println!(
        "pjdfstest: {} passed, {} failed, {} skipped; at least {wanted} must pass",
        score.passed, score.failed, score.skipped
    );
    if score.passed < wanted {
        bail!("{} passed, {wanted} before", score.passed);
    }
    Ok(())
}

/// `Summary: 6 failed, 15 skipped, 377 passed, 0 expected failures, 398 total`
fn parse(line: &str) -> Option<Score> {
    let fields = line.strip_prefix("Summary: ")?.split(", ");
    let mut score = Score { failed: 0, skipped: 0, passed: 0 };
    for field in fields {
        let (count, word) = field.split_once(' ')?;
        let count: u32 = count.parse().ok()?;
        match word {
            "failed" => score.failed = count,
            "skipped" => score.skipped = count,
            "passed" => score.passed = count,
            _ => {}
        }
    }
    Some(score)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_summary_line_is_parsed() {
        let line = "Summary: 6 failed, 15 skipped, 377 passed, 0 expected failures, 398 total";
        assert_eq!(parse(line), Some(Score { failed: 6, skipped: 15, passed: 377 }));
        assert_eq!(parse("unlink::enoent ok"), None);
    }
}
