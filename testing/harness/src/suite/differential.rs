//! Runs random programs on ext4, and on a mount or through the client library. Compares results, attributes and content.
//!
//! After each batch of programs the mount is stopped, and a fresh one must show the same trees and accept the old file
//! handles. [`rules`] holds every difference that is allowed.

mod execute;
mod ext4;
mod facts;
mod generate;
mod kernel;
mod library;
mod observe;
mod process;
mod program;
mod rules;
mod shrink;
mod syscall;
mod system;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use self::ext4::Ext4;
use self::facts::Field;
pub(super) use self::kernel::Kernel;
pub(super) use self::library::{Library, Opened};
pub(super) use self::process::become_user;
pub(super) use self::program::{Bits, FileCall, PathCall};
use self::program::{Call, Program, Step};
pub(super) use self::syscall::{Handle, unshare_working_directory};
pub(super) use self::system::System;
use self::trial::{Comparison, Coverage, Failure, ThroughLibrary, Trial};
use super::script::{self, Script};
use super::{Context, Outcome, erasure_coding};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::random::Random;
use crate::{shell, wait};

const STEPS: usize = 150;
/// How long a lock or an inode may outlast its last close.
const PATIENCE: Duration = Duration::from_secs(20);
/// The same while a failure is shortened, where a mistake only makes the report longer.
const SHRINK_PATIENCE: Duration = Duration::from_millis(300);
const SHRINK_LIMIT: Duration = Duration::from_secs(10);
const ENCODE_LIMIT: Duration = Duration::from_secs(90);
/// The run ends early after this many kinds of failure.
const FAILURES_MAX: usize = 12;

/// A way to mount and to store files.
struct Variant {
    name: &'static str,
    settings: &'static str,
    /// The option that makes ext4 treat `atime` likewise.
    atime: &'static str,
    is_coded: bool,
    /// Whether the kernel batches writes. It then accepts them whatever the flags are, and keeps the `mtime` when
    /// `truncate(2)` keeps the size, so programs make neither call.
    batches_writes: bool,
    ignored: &'static [Field],
    uses_library: bool,
    /// With a timeout the library runs its calls on other threads.
    timeout_ms: Option<u64>,
    /// The number of programs in a round.
    programs: usize,
}

impl Variant {
    fn program(&self, seed: u64) -> Program {
        let mut program = generate::program(seed, STEPS, self.is_coded);
        let differs = |call| matches!(call, Call::Path(_, PathCall::SetFlags(_) | PathCall::Truncate(_)));
        program.steps.retain(|step| !(self.batches_writes && differs(step.call)));
        program.steps.retain_mut(|step| !self.uses_library || library::adapt(&mut step.call));
        program
    }
}

const REPLICATED: Variant = Variant {
    name: "replicated",
    settings: "",
    atime: "noatime",
    is_coded: false,
    batches_writes: false,
    ignored: &[],
    uses_library: false,
    timeout_ms: None,
    programs: 16,
};
const LIBRARY: Variant = Variant { name: "library", uses_library: true, ..REPLICATED };
const VARIANTS: [Variant; 6] = [
    REPLICATED,
    Variant { name: "coded", is_coded: true, programs: 4, ..REPLICATED },
    Variant { name: "relatime", settings: "relatime = true", atime: "relatime", programs: 6, ..REPLICATED },
    // The kernel stamps these files with its coarse clock, so two changes may get the same `ctime`.
    Variant {
        name: "exclusive",
        settings: EXCLUSIVE,
        batches_writes: true,
        ignored: &[Field::Ctime],
        programs: 4,
        ..REPLICATED
    },
    LIBRARY,
    Variant {
        name: "library-timeout",
        timeout_ms: Some(120_000),
        settings: "relatime = true",
        atime: "relatime",
        programs: 6,
        ..LIBRARY
    },
];

/// Returns the number of rounds, each of which runs a batch of programs on every variant.
pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(context.scale(1, 20))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("needs root, to mount ext4 and to act as several users".to_owned()));
    }
    let ext4 = match Ext4::mount(&context.scratch) {
        Ok(ext4) => ext4,
        Err(error) => return Ok(Outcome::Skipped(format!("{error:#}"))),
    };
    let (seed, script) = (context.seed(), script::program(context)?);
    println!("differential: seed {seed}");
    let cluster = Cluster::start(&Options { masters: 1, chunkservers: 6, ..context.options() })?;
    for variant in &VARIANTS {
        fs::create_dir(cluster.mount_point().join(variant.name))?;
        if variant.is_coded {
            erasure_coding::enable_erasure_coding(&cluster, &cluster.mount_point().join(variant.name))?;
        }
    }
    let (mut random, mut coverage, mut kinds) = (Random::seeded(seed), Coverage::default(), BTreeSet::new());
    let (mut count, mut failed) = (0, 0);
    let is_chosen =
        |it: &&Variant| context.steps.is_empty() || context.steps.iter().any(|name| name == it.name);
    for variant in (0..rounds(context)).flat_map(|_| &VARIANTS).filter(is_chosen) {
        ext4.set_atime(variant.atime)?;
        let bench = Bench { cluster: &cluster, ext4: &ext4, script: &script, variant, is_shrinking: false };
        let programs: Vec<Program> = (0..variant.programs)
            .map(|_| variant.program(random.next()))
            .chain(generate::directed())
            .collect();
        for (program, failure) in bench.run_batch(&programs, &mut coverage)? {
            failed += 1;
            if kinds.len() < FAILURES_MAX && kinds.insert(kind(&failure)) {
                println!("differential: seed {seed}, {}: {}", variant.name, bench.report(program, failure)?);
            }
        }
        count += programs.len();
        if kinds.len() == FAILURES_MAX {
            break;
        }
    }
    println!("differential: {count} programs of {STEPS} steps; allowed differences: {:?}", coverage.rules);
    if failed > 0 {
        bail!(
            "{failed} programs behaved differently on ext4; repeat with --seed {seed} --rounds {}",
            rounds(context)
        );
    }
    let idle: Vec<_> = coverage.successes.iter().filter(|(_, count)| **count == 0).collect();
    ensure!(
        idle.is_empty() || !context.steps.is_empty(),
        "these calls never succeeded, so they were not tested: {idle:?}"
    );
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}

/// Failures of one kind probably have one cause, so only the first is reported.
fn kind(failure: &Failure) -> String {
    let difference = &failure.difference;
    match difference.field {
        Field::Result => format!("{} {difference}", failure.step.call.name()),
        field => format!("{field:?} {}", failure.on_fresh_mount),
    }
}

/// The two file systems, set up for one variant.
#[derive(Clone, Copy)]
struct Bench<'a> {
    cluster: &'a Cluster,
    ext4: &'a Ext4,
    script: &'a Path,
    variant: &'a Variant,
    /// Whether a failure is being shortened, which needs many quick runs.
    is_shrinking: bool,
}

impl Bench<'_> {
    /// Runs programs on one mount, and audits what they left through another. Returns those that failed.
    fn run_batch<'p>(
        &self,
        programs: &'p [Program],
        coverage: &mut Coverage,
    ) -> Result<Vec<(&'p Program, Failure)>> {
        let filled = |path: &Path| self.wait_until_encoded(path);
        let script = self.start_script()?;
        let comparison = self.comparison(&filled, script.as_ref());
        let (mount, directory) = self.mount()?;
        let mut trials = Vec::new();
        for (number, program) in programs.iter().enumerate() {
            let parents = [self.ext4.point(), &directory];
            let mut trial = Trial::new(parents, number.to_string())?;
            let failure = trial.run(parents, program, comparison, coverage)?;
            trials.push((trial, program, failure));
        }
        script.map(Script::stop).transpose()?;
        mount.stop()?;
        let comparison = self.comparison(&filled, None);
        let (mount, directory) = self.mount()?;
        let (parents, mut failures) = ([self.ext4.point(), &directory], Vec::new());
        for (mut trial, program, mut failure) in trials {
            if failure.is_none() {
                trial.mark_clean();
                failure = trial
                    .audit(parents, comparison, coverage)?
                    .map(|it| Failure { on_fresh_mount: true, ..it });
            }
            failures.extend(failure.map(|failure| (program, failure)));
            trial.remove(parents)?;
        }
        mount.stop()?;
        Ok(failures)
    }

    /// Shortens a failed program, and describes it and its failure.
    fn report(&self, program: &Program, mut failure: Failure) -> Result<String> {
        let bench = Bench { is_shrinking: true, ..*self };
        let (deadline, wanted) = (Instant::now() + SHRINK_LIMIT, kind(&failure));
        let (mount, directory) = self.mount_as("mount-shrink")?;
        let (steps, on_fresh_mount) = (program.steps[..failure.steps].to_vec(), failure.on_fresh_mount);
        let effective = failure.effective.clone();
        let mut fails = |steps: &[Step]| {
            let program = Program { steps: steps.to_vec(), is_watched: program.is_watched };
            let found = if on_fresh_mount {
                bench.run_batch(&[program], &mut Coverage::default())?.pop().map(|(_, failure)| failure)
            } else {
                bench.run_one(&directory, &program)?
            };
            Ok(found.filter(|found| kind(found) == wanted).map(|found| failure = found).is_some())
        };
        let steps = if fails(&effective)? { effective } else { steps };
        let steps = shrink::shrink(steps, || Instant::now() > deadline, fails)?;
        mount.stop()?;
        let listing: String = steps.iter().take(failure.steps).map(|step| format!("  {step}\n")).collect();
        let watched = if program.is_watched { ", with a stat of each name after each step" } else { "" };
        let place = if on_fresh_mount { " on a fresh mount" } else { "" };
        Ok(format!(
            "after these steps{watched}\n{listing}  {}{place}: {}",
            failure.step.call.name(),
            failure.difference
        ))
    }

    fn run_one(&self, directory: &Path, program: &Program) -> Result<Option<Failure>> {
        let (parents, filled) = ([self.ext4.point(), directory], |path: &Path| self.wait_until_encoded(path));
        let mut trial = Trial::new(parents, "shortened".to_owned())?;
        let script = self.start_script()?;
        let failure = trial.run(
            parents,
            program,
            self.comparison(&filled, script.as_ref()),
            &mut Coverage::default(),
        )?;
        script.map(Script::stop).transpose()?;
        trial.remove(parents)?;
        Ok(failure)
    }

    fn start_script(&self) -> Result<Option<Script>> {
        self.variant
            .uses_library
            .then(|| Script::start(self.script, self.cluster, self.variant.settings))
            .transpose()
    }

    fn comparison<'c>(
        &self,
        filled: &'c dyn Fn(&Path) -> Result<()>,
        script: Option<&'c Script>,
    ) -> Comparison<'c> {
        let patience = if self.is_shrinking { SHRINK_PATIENCE } else { PATIENCE };
        Comparison {
            ignored: self.variant.ignored,
            is_relatime: self.variant.atime == "relatime",
            patience,
            filled,
            library: script.map(|script| ThroughLibrary {
                script,
                parent: self.variant.name,
                timeout_ms: self.variant.timeout_ms,
            }),
        }
    }

    fn mount(&self) -> Result<(ExtraMount, PathBuf)> {
        self.mount_as("mount-tested")
    }

    /// Starts a mount. Returns it and the variant's directory in it.
    fn mount_as(&self, name: &str) -> Result<(ExtraMount, PathBuf)> {
        let mount = ExtraMount::start(self.cluster, name, self.variant.settings)?;
        let directory = mount.point().join(self.variant.name);
        Ok((mount, directory))
    }

    fn wait_until_encoded(&self, path: &Path) -> Result<()> {
        wait::until(ENCODE_LIMIT, "a file to be encoded", || {
            Ok(self.is_shrinking || erasure_coding::info(self.cluster, path)?.is_encoded())
        })
    }
}
