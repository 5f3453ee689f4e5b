//! Boots Debian's kernels under QEMU, and runs other suites and the recipes of docs/platforms.md there.
//!
//! The steps are the versions and the parts. Without a version all are booted, and without a part all run.

pub(super) mod guest;
mod recipes;

use anyhow::{Result, ensure};

use self::guest::Guest;
use super::{Context, Outcome, script, tools};
use crate::emulation;

pub(crate) const VERSIONS: [&str; 2] = ["6.1", "6.12"];

/// The parts that are other suites, each with the arguments of the task `suite`.
const SUITES: [(&str, &[&str]); 4] = [
    ("posix", &["pjdfstest"]),
    ("permissions", &["acl"]),
    ("coherence", &["two_mounts", "--steps", COHERENCE]),
    ("model", &["model", "--rounds", "2"]),
];
/// The steps of `two_mounts` that depend on the kernel, and not on its speed.
const COHERENCE: &str = "first write,blocks,appends,mapped,open files,idle reader,removed,access,length,gap,dirty gap,dirty page,\
                         new end,listings,capabilities,direct";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if emulation::is_inside() {
        return recipes::run(context).map(|()| Outcome::Passed);
    }
    if !cfg!(target_arch = "x86_64") || !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("the guests need root on x86-64".into()));
    }
    let recipes = recipes::NAMES.map(|name| (name, vec!["kernels", "--steps", name]));
    let parts: Vec<_> =
        recipes.into_iter().chain(SUITES.map(|(name, words)| (name, words.to_vec()))).collect();
    let names: Vec<&str> = parts.iter().map(|(name, _)| *name).collect();
    drop(context.step_filter(&[&VERSIONS[..], &names].concat())?);
    let names = selected(context, &names);
    if names.contains(&"posix") {
        // The guest has no network.
        tools::PJDFSTEST.install(&context.root)?;
    }
    let programs = [
        ("mooseng", context.binary.clone()),
        ("mooseng-script", script::program(context)?),
        ("mooseng-harness", std::env::current_exe()?),
    ];
    let mut failed = Vec::new();
    for version in selected(context, &VERSIONS) {
        let guest = Guest::prepare(context, version, &programs)?;
        for (name, words) in parts.iter().filter(|(name, _)| names.contains(name)) {
            println!("kernels: Linux {version}: {name}");
            if let Err(error) = guest.run_suite(words) {
                crate::wait::check_interrupt()?;
                println!("kernels: Linux {version}: {name}: FAILED: {error:#}");
                failed.push(format!("{version},{name}"));
            }
        }
    }
    ensure!(failed.is_empty(), "repeat with --steps S, for S in {failed:?}");
    Ok(Outcome::Passed)
}

/// Returns those of `all` that the steps name, or all if they name none.
fn selected<'a>(context: &Context, all: &[&'a str]) -> Vec<&'a str> {
    let named: Vec<&str> =
        all.iter().copied().filter(|name| context.steps.iter().any(|step| step == name)).collect();
    if named.is_empty() { all.to_vec() } else { named }
}
