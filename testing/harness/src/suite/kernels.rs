//! Boots Debian's kernels under QEMU, and runs other suites and the recipes of docs/platforms.md there.
//!
//! The steps are the systems and the parts. Without a system all are booted, and without a part all run.

pub(super) mod guest;
mod recipes;
pub(crate) mod systems;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use self::guest::{Guest, Userland};
use self::systems::{SYSTEMS, System};
use super::{Context, Outcome, script, tools};
use crate::architecture::Architecture;
use crate::toolchain::Toolchain;
use crate::{emulation, shell};

/// The parts that are other suites, each with the arguments of the task `suite`.
const SUITES: [(&str, &[&str]); 4] = [
    ("posix", &["pjdfstest"]),
    ("permissions", &["acl"]),
    ("coherence", &["two_mounts", "--steps", COHERENCE]),
    ("model", &["model", "--rounds", "2"]),
];
/// The steps of `two_mounts` that depend on the kernel, and not on its speed.
const COHERENCE: &str = "first write,blocks,appends,mapped,open files,idle reader,removed,access,length,gap,dirty gap,dirty page,\
                         new end,listings,capabilities,set-ID,direct";

/// The parts that run on arm64. The others need programs that its guests lack, and depend on neither the processor nor
/// the size of a page.
const ON_ARM64: [&str; 3] = ["fallbacks", "coherence", "model"];
/// One seed takes half an hour there.
const MODEL_ON_ARM64: &[&str] = &["model", "--rounds", "1"];
const PROGRAMS: [&str; 3] = ["mooseng", "mooseng-script", "mooseng-harness"];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if emulation::is_inside() {
        return recipes::run(context).map(|()| Outcome::Passed);
    }
    if let Some(reason) = obstacle() {
        return Ok(Outcome::Skipped(reason));
    }
    let recipes = recipes::NAMES.map(|name| (name, vec!["kernels", "--steps", name]));
    let parts: Vec<_> =
        recipes.into_iter().chain(SUITES.map(|(name, words)| (name, words.to_vec()))).collect();
    let part_names: Vec<&str> = parts.iter().map(|(name, _)| *name).collect();
    let system_names = SYSTEMS.map(|system| system.name);
    drop(context.step_filter(&[&system_names[..], &part_names].concat())?);
    let part_names = selected(context, &part_names);
    let system_names = selected(context, &system_names);

    let mut failed = Vec::new();
    for system in SYSTEMS.into_iter().filter(|system| system_names.contains(&system.name)) {
        let guest = prepare(context, system)?;
        for (part, words) in &parts {
            if !part_names.contains(part) || !runs_on(part, system.architecture()) {
                continue;
            }
            if *part == "posix" {
                // The guest has no network.
                tools::PJDFSTEST.install(&context.root)?;
            }
            println!("kernels: {}: {part}", system.name);
            let words = match (system.architecture(), *part) {
                (Architecture::Arm64, "model") => MODEL_ON_ARM64,
                _ => words,
            };
            if let Err(error) = guest.run_suite(words) {
                crate::wait::check_interrupt()?;
                println!("kernels: {}: {part}: FAILED: {error:#}", system.name);
                failed.push(format!("{},{part}", system.name));
            }
        }
    }
    ensure!(failed.is_empty(), "repeat with --steps S, for S in {failed:?}");
    Ok(Outcome::Passed)
}

/// Returns why no guest can run here.
pub(super) fn obstacle() -> Option<String> {
    if Architecture::Amd64.is_native() && rustix::process::geteuid().is_root() {
        return None;
    }
    Some("the guests need root on x86-64".into())
}

fn runs_on(part: &str, architecture: Architecture) -> bool {
    match architecture {
        Architecture::Amd64 => true,
        Architecture::Arm64 => ON_ARM64.contains(&part),
    }
}

/// Prepares a guest that has the [`PROGRAMS`].
fn prepare(context: &Context, system: System) -> Result<Guest> {
    if system.architecture().is_native() {
        let guest = Guest::prepare(context, system, Userland::Host)?;
        let builds = [context.binary.clone(), script::program(context)?, std::env::current_exe()?];
        add_programs(&guest, Path::new("strip"), &builds)?;
        return Ok(guest);
    }
    let guest = Guest::prepare(context, system, Userland::Distribution)?;
    let toolchain = Toolchain::install(&context.root, system.architecture())?;
    let directory = toolchain.build_debug(&context.root, &PROGRAMS)?;
    add_programs(&guest, &toolchain.program("strip"), &PROGRAMS.map(|name| directory.join(name)))?;
    Ok(guest)
}

fn add_programs(guest: &Guest, strip: &Path, builds: &[PathBuf]) -> Result<()> {
    for (name, build) in PROGRAMS.iter().zip(builds) {
        shell::stdout(Command::new(strip).arg("-o").arg(guest.shared.join("bin").join(name)).arg(build))?;
    }
    Ok(())
}

/// Returns those of `all` that the steps name, or all if they name none.
fn selected<'a>(context: &Context, all: &[&'a str]) -> Vec<&'a str> {
    let named: Vec<&str> =
        all.iter().copied().filter(|name| context.steps.iter().any(|step| step == name)).collect();
    if named.is_empty() { all.to_vec() } else { named }
}
