//! Headless Chromium, driven step by step through `testing/js/browser.js`.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use crate::suite::Context;
use crate::{javascript, shell, wait};

/// Longer than the browser's own limit, whose error says more.
const LINE_LIMIT: Duration = Duration::from_secs(240);
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// A child whose output goes to a file. Dropping it stops it.
pub(super) struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    pub(super) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let file = File::create(log)?;
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file).process_group(0);
        let child = command.spawn().with_context(|| format!("start {}", shell::describe(command)))?;
        Ok(Self { child, log: log.to_owned() })
    }

    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits for a whole line that starts with `start`, and returns all output.
    pub(super) fn await_line(&mut self, start: &str) -> Result<String> {
        let mut output = String::new();
        let waited = wait::until(LINE_LIMIT, &format!("\"{start}\""), || {
            let has_ended = self.child.try_wait()?.is_some();
            output = fs::read_to_string(&self.log)?;
            let is_there =
                output.split_inclusive('\n').any(|line| line.starts_with(start) && line.ends_with('\n'));
            ensure!(is_there || !has_ended, "the process ended before \"{start}\"");
            Ok(is_there)
        });
        waited.with_context(|| output.clone())?;
        Ok(output)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.stdin = None;
        if matches!(self.child.try_wait(), Ok(None)) {
            shell::signal(self.child.id(), Signal::TERM);
        }
        if !wait::quietly(STOP_LIMIT, || !matches!(self.child.try_wait(), Ok(None))) {
            shell::kill_group(&mut self.child);
        }
    }
}

pub(super) struct Browser {
    driver: Process,
    _log: tempfile::NamedTempFile,
}

impl Browser {
    /// `node` is the command that runs Node.js. Screenshots go to `target/screenshots`.
    pub(super) fn start(context: &Context, mut node: Command, chromium: &Path) -> Result<Self> {
        let screenshots = crate::cargo::target_directory(&context.root).join("screenshots");
        let log = tempfile::NamedTempFile::new_in(&context.scratch)?;
        node.arg(context.root.join(javascript::DIRECTORY).join("browser.js")).arg(chromium).arg(screenshots);
        Ok(Self { driver: Process::start(&mut node, log.path())?, _log: log })
    }

    /// Runs the step that the first word names, with the others as its arguments. Each step can run once.
    pub(super) fn step(&mut self, words: &[&str]) -> Result<()> {
        let name = words.first().context("no step")?;
        let input = self.driver.child.stdin.as_mut().context("the browser has no input")?;
        // If the driver has ended, its output says why.
        writeln!(input, "{}", serde_json::to_string(words)?).ok();
        self.driver.await_line(&format!("done {name}"))?;
        println!("web: the browser passed \"{name}\"");
        Ok(())
    }
}

pub(in crate::suite) fn find_chromium() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let places =
        |directory: PathBuf| ["chromium", "chromium-browser", "google-chrome"].map(|it| directory.join(it));
    std::env::split_paths(&path).flat_map(places).find(|program| program.is_file())
}
