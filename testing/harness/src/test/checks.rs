//! The checks that need no cluster: the crates' tests, the simulator, and builds in other configurations.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::job::Load;
use super::{arm64, simulator};
use crate::cargo::{self, BUILD_LIMIT};
use crate::suite::Usage::{AllCores, Exclusive};
use crate::suite::{Outcome, Usage};
use crate::{api, fuzz, shell};

/// Ends a hang, also with the large loads.
pub(super) const LIMIT: Duration = Duration::from_mins(120);
/// Cargo's default for tests. It shares its build with `dev`.
pub(super) const TEST_PROFILE: &str = "test";

/// A check's parameters.
pub(super) struct Context<'a> {
    pub(super) root: &'a Path,
    pub(super) cores: usize,
    pub(super) load: Load,
    pub(super) steps: &'a [String],
    pub(super) variables: Vec<(&'static str, String)>,
    /// Tests with these words in their names cannot run on this machine.
    pub(super) markers: Vec<&'static str>,
}

pub(super) struct Check {
    pub(super) name: &'static str,
    pub(super) usage: Usage,
    pub(super) run: fn(&Context<'_>) -> Result<Outcome>,
}

/// Those that compile are exclusive, because a compiler would starve a suite.
pub(super) const CHECKS: &[Check] = &[
    Check { name: "unit", usage: AllCores, run: unit },
    Check { name: "shapes", usage: AllCores, run: |context| simulator::shapes(context).map(passed) },
    Check { name: "simulator", usage: AllCores, run: |context| simulator::tests(context).map(passed) },
    Check { name: "explore", usage: AllCores, run: |context| simulator::explore(context).map(passed) },
    Check { name: "histories", usage: AllCores, run: |context| simulator::histories(context).map(passed) },
    Check { name: "arm64", usage: AllCores, run: arm64::check },
    Check { name: "doc", usage: Exclusive, run: doc },
    Check { name: "rustdoc", usage: Exclusive, run: rustdoc },
    Check { name: "bare_client", usage: Exclusive, run: bare_client },
    Check { name: "crate_builds", usage: Exclusive, run: crate_builds },
    Check { name: "api", usage: Exclusive, run: |context| api::check(context.root).map(passed) },
    Check { name: "fuzz", usage: Exclusive, run: |context| fuzz::run_all(context.root).map(passed) },
];

fn passed((): ()) -> Outcome {
    Outcome::Passed
}

impl Context<'_> {
    /// Returns the command that runs the crates' tests. Both runners accept the same selections.
    pub(super) fn tests(&self, profile: &str) -> Command {
        let runner: &[&str] = if shell::has_program("cargo-nextest") {
            &["nextest", "run", "--cargo-profile", profile]
        } else {
            &["test", "--profile", profile]
        };
        let mut command = cargo::command(self.root, runner);
        command.args(["--tests", "--no-fail-fast"]).envs(self.variables.iter().cloned());
        command
    }
}

/// The tests of all crates but the simulator. A step is a crate.
fn unit(context: &Context<'_>) -> Result<Outcome> {
    let mut command = context.tests(TEST_PROFILE);
    // The tests that start daemons mostly wait.
    let threads = (2 * context.cores).to_string();
    command.env("NEXTEST_TEST_THREADS", &threads).env("RUST_TEST_THREADS", &threads);
    if context.steps.is_empty() {
        command.args(["--workspace", "--exclude=mooseng-sim"]);
    }
    command.args(
        context.steps.iter().map(|name| format!("--package=mooseng-{}", name.trim_start_matches("mooseng-"))),
    );
    command.arg("--").args(context.markers.iter().flat_map(|marker| ["--skip", marker]));
    shell::visible(&mut command, LIMIT)?;
    Ok(match &context.markers[..] {
        [] => Outcome::Passed,
        markers => Outcome::Skipped(format!("the tests named {}; the rest passed", markers.join(" or "))),
    })
}

/// The examples in the crates' documentation.
fn doc(context: &Context<'_>) -> Result<Outcome> {
    cargo::run(context.root, &["test", "--workspace", "--doc"]).map(passed)
}

/// The crates' documentation builds without a warning.
fn rustdoc(context: &Context<'_>) -> Result<Outcome> {
    let mut doc =
        cargo::command(context.root, &["doc", "--workspace", "--no-deps", "--document-private-items"]);
    doc.env("RUSTDOCFLAGS", "-Dwarnings -Arustdoc::private_intra_doc_links");
    shell::visible(&mut doc, BUILD_LIMIT).map(passed)
}

/// The client library builds without its default features.
fn bare_client(context: &Context<'_>) -> Result<Outcome> {
    let clippy = ["clippy", "--package=mooseng-client", "--no-default-features", "--", "-D", "warnings"];
    cargo::run(context.root, &clippy).map(passed)
}

/// After a build of the workspace, the tests of a single crate compile no dependency again.
fn crate_builds(context: &Context<'_>) -> Result<Outcome> {
    cargo::build_tests(context.root)?;
    let ask = |args: &[&str]| shell::stdout_within(&mut cargo::command(context.root, args), BUILD_LIMIT);
    let metadata: Value = serde_json::from_str(&ask(&["metadata", "--no-deps", "--format-version=1"])?)?;
    let members = metadata["workspace_members"].as_array().context("cargo lists no members")?;
    let artifacts = |selection: &str| -> Result<Vec<Value>> {
        let messages = ask(&["build", selection, "--tests", "--message-format=json"])?;
        let messages: Vec<Value> = messages.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        Ok(messages.into_iter().filter(|message| message["reason"] == "compiler-artifact").collect())
    };
    let shared = artifacts("--workspace")?;
    for member in members.iter().filter_map(Value::as_str) {
        let mut own = artifacts(&format!("--package={member}"))?;
        own.retain(|artifact| {
            artifact["package_id"] != member
                && shared.iter().all(|other| other["filenames"] != artifact["filenames"])
        });
        let names: Vec<_> = own.iter().filter_map(|artifact| artifact["target"]["name"].as_str()).collect();
        ensure!(
            own.is_empty(),
            "the tests of {member} rebuild {names:?}; complete testing/features/Cargo.toml"
        );
    }
    Ok(Outcome::Passed)
}
