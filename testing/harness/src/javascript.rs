//! The JavaScript tools, pinned in `testing/js`: ESLint and the TypeScript compiler for `verify`, the browser driver,
//! and Mermaid for the diagrams of the manual.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::{shell, skip};

pub(crate) const DIRECTORY: &str = "testing/js";
const LIMIT: Duration = Duration::from_secs(300);
/// The oldest supported major version of Node.js.
const NODE_MIN: u32 = 26;

/// Installs the tools unless they are current. Returns the reason if this machine cannot run them.
pub(crate) fn install(root: &Path) -> Result<Option<String>> {
    let version = shell::stdout(Command::new("node").arg("--version")).unwrap_or_default();
    let major = version.trim_start_matches('v').split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < NODE_MIN) || !shell::has_program("npm") {
        return Ok(Some(format!("needs npm and Node.js {NODE_MIN} or later")));
    }
    let directory = root.join(DIRECTORY);
    let wanted = fs::read(directory.join("package-lock.json"))?;
    let installed = directory.join("node_modules/.installed-lock.json");
    if fs::read(&installed).ok().as_ref() != Some(&wanted) {
        let mut npm = Command::new("npm");
        npm.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]).current_dir(&directory);
        shell::visible(&mut npm, LIMIT)?;
        fs::write(installed, wanted)?;
    }
    Ok(None)
}

/// Returns a command for one of the installed tools.
pub(crate) fn tool(root: &Path, name: &str) -> Command {
    let mut command = Command::new(root.join(DIRECTORY).join("node_modules/.bin").join(name));
    command.current_dir(root);
    command
}

/// Lints all JavaScript, and checks the types of the web view.
pub(crate) fn check(root: &Path) -> Result<()> {
    if let Some(reason) = install(root)? {
        ensure!(!skip::is_forbidden(), "the JavaScript checks cannot be skipped in CI: {reason}");
        println!("javascript: SKIPPED: {reason}");
        return Ok(());
    }
    let run = |name: &str, args: &[&str]| shell::visible(tool(root, name).args(args), LIMIT);
    run("eslint", &["--config", "testing/js/eslint.config.js", "--max-warnings", "0", "."])?;
    run("tsc", &["--project", DIRECTORY])
}
