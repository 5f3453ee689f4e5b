//! Runs one program in two directories in lockstep, and stops at the first difference that no rule allows.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use rustix::fs::{IFlags, RenameFlags};
use rustix::io::Errno;

use super::facts::{Difference, Field};
use super::observe::{Memory, PROTECTION_FLAGS};
use super::process::Processes;
use super::program::{Call, FileCall, OBSERVER, PathCall, Program, ROOT, SLOTS, Step};
use super::rules::{self, Case, Effect};
use crate::suite::script::Script;
use crate::wait;

/// Why a program failed.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    /// The number of the program's steps that had run.
    pub(super) steps: usize,
    /// Those steps, without earlier ones that failed on ext4 and so had no effect.
    pub(super) effective: Vec<Step>,
    /// The step that showed the difference, which may be the observer's.
    pub(super) step: Step,
    pub(super) difference: Difference,
    pub(super) on_fresh_mount: bool,
}

/// How often each call succeeded, and how often each rule allowed a difference.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    pub(super) successes: BTreeMap<String, u64>,
    pub(super) rules: BTreeMap<&'static str, u64>,
}

/// How two directories are compared.
#[derive(Clone, Copy)]
pub(super) struct Comparison<'a> {
    /// Facts that these two file systems cannot agree on, whatever their quality.
    pub(super) ignored: &'a [Field],
    pub(super) is_relatime: bool,
    /// How long a difference may last that a rule allows only for a moment.
    pub(super) patience: Duration,
    /// Called with each file that a `Fill` step has written in the tested directory.
    pub(super) filled: &'a dyn Fn(&Path) -> Result<()>,
    pub(super) library: Option<ThroughLibrary<'a>>,
}

/// Reaches the tested directory through the client library instead of the kernel.
#[derive(Clone, Copy)]
pub(super) struct ThroughLibrary<'a> {
    pub(super) script: &'a Script,
    /// The tested parent, from the root of the file system.
    pub(super) parent: &'a str,
    pub(super) timeout_ms: Option<u64>,
}

/// One run of a program. Index 0 is the local file system, and index 1 the tested one.
pub(super) struct Trial {
    name: String,
    memories: [Arc<Mutex<Memory>>; 2],
    /// The program's steps that have run.
    history: Vec<Step>,
    /// Those of them that succeeded on ext4, and the last.
    effective: Vec<Step>,
    /// Whether an allowed difference has left the directories unequal, which ends the comparison.
    has_diverged: bool,
    has_undone_whiteout: bool,
}

impl Trial {
    /// Creates a directory of this name in both parents.
    pub(super) fn new(parents: [&Path; 2], name: String) -> Result<Trial> {
        for parent in parents {
            fs::create_dir(parent.join(&name))?;
            fs::set_permissions(parent.join(&name), Permissions::from_mode(0o777))?;
        }
        Ok(Trial {
            name,
            memories: Default::default(),
            history: Vec::new(),
            effective: Vec::new(),
            has_diverged: false,
            has_undone_whiteout: false,
        })
    }

    /// Runs the program, and compares everything before and after its files are closed.
    pub(super) fn run(
        &mut self,
        parents: [&Path; 2],
        program: &Program,
        comparison: Comparison<'_>,
        coverage: &mut Coverage,
    ) -> Result<Option<Failure>> {
        let sides = self.start(parents, comparison)?;
        for step in &program.steps {
            wait::check_interrupt()?;
            self.history.push(*step);
            self.effective.push(*step);
            let watch = program.is_watched.then(|| Step::observer(Call::Watch));
            if let Some(failure) =
                self.compare(&sides, [*step].into_iter().chain(watch), comparison, coverage)?
            {
                return Ok(Some(failure));
            }
            if let Call::Path(path, PathCall::Fill { .. }) = step.call {
                (comparison.filled)(&parents[1].join(&self.name).join(path))?;
            }
        }
        drop(sides);
        self.audit(parents, comparison, coverage)
    }

    /// Compares the saved handles and then everything else. On a fresh mount no lookup has preceded the handles.
    pub(super) fn audit(
        &mut self,
        parents: [&Path; 2],
        comparison: Comparison<'_>,
        coverage: &mut Coverage,
    ) -> Result<Option<Failure>> {
        let calls = (0..SLOTS).map(Call::OpenHandle).chain([Call::Inspect]);
        let sides = self.start(parents, comparison)?;
        self.compare(&sides, calls.map(Step::observer), comparison, coverage)
    }

    /// Notes that the program's mount has been stopped, so that no file is dirty.
    pub(super) fn mark_clean(&self) {
        self.memories.iter().for_each(|memory| memory.lock().is_clean = true);
    }

    pub(super) fn remove(self, parents: [&Path; 2]) -> Result<()> {
        parents.into_iter().try_for_each(|parent| remove_tree(parent.join(&self.name)))
    }

    fn start<'a>(&self, parents: [&Path; 2], comparison: Comparison<'a>) -> Result<[Processes<'a>; 2]> {
        let start = |side: usize| Processes::start(&parents[side].join(&self.name), &self.memories[side]);
        let Some(through) = comparison.library else { return Ok([0, 1].map(start)) };
        through.script.view(&format!("{}/{}", through.parent, self.name), through.timeout_ms)?;
        Ok([start(0), Processes::in_library(through.script, &self.memories[1])])
    }

    fn compare(
        &mut self,
        [local, tested]: &[Processes<'_>; 2],
        steps: impl Iterator<Item = Step>,
        comparison: Comparison<'_>,
        coverage: &mut Coverage,
    ) -> Result<Option<Failure>> {
        for step in steps {
            if self.has_diverged {
                break;
            }
            let expected = local.execute(step)?;
            *coverage.successes.entry(step.call.name()).or_default() +=
                u64::from(expected.returned().is_some());
            if let Call::Path(_, PathCall::Rename { flags, .. }) = step.call {
                self.has_undone_whiteout |=
                    flags.contains(RenameFlags::WHITEOUT) && expected.has_failed_with(Errno::NOTEMPTY);
            }
            let mut verdict = Ok(None);
            wait::quietly(comparison.patience, || {
                verdict = tested.execute(step).and_then(|found| {
                    let mut differences = expected.compare(&found);
                    differences.retain(|difference| !comparison.ignored.contains(&difference.field));
                    self.judge(step, differences, local, comparison, coverage)
                });
                !matches!(verdict, Ok(Some((_, Some(Effect::Transient)))))
            });
            if let Some((difference, _)) = verdict? {
                return Ok(Some(Failure {
                    steps: self.history.len(),
                    effective: self.effective.clone(),
                    step,
                    difference,
                    on_fresh_mount: false,
                }));
            }
            if expected.returned().is_none() && step.process != OBSERVER {
                self.effective.pop();
            }
        }
        Ok(None)
    }

    /// Returns the first difference that must not stay, with the effect of the rule that covers it, if there is one.
    fn judge(
        &mut self,
        step: Step,
        differences: Vec<Difference>,
        local: &Processes<'_>,
        comparison: Comparison<'_>,
        coverage: &mut Coverage,
    ) -> Result<Option<(Difference, Option<Effect>)>> {
        for difference in differences {
            let flags =
                if difference.field == Field::Result { protection(local, step)? } else { IFlags::empty() };
            let case = Case {
                step,
                history: &self.history,
                difference: &difference,
                flags,
                is_relatime: comparison.is_relatime,
                has_undone_whiteout: self.has_undone_whiteout,
            };
            let rule = rules::find(&case).filter(|rule| comparison.library.is_none() || !rule.needs_kernel());
            let Some(rule) = rule else { return Ok(Some((difference, None))) };
            *coverage.rules.entry(rule.name).or_default() += 1;
            match rule.effect {
                Effect::Harmless => {}
                Effect::Transient => return Ok(Some((difference, Some(rule.effect)))),
                Effect::Diverging => self.has_diverged = true,
            }
        }
        Ok(None)
    }
}

/// Returns the flags of the objects that a step changes, and of their directories.
fn protection(local: &Processes<'_>, step: Step) -> Result<IFlags> {
    let calls = match step.call {
        Call::Path(path, PathCall::Link { to } | PathCall::Rename { to, .. }) => {
            vec![Call::Protection(path), Call::Protection(to)]
        }
        Call::Path(path, _) => vec![Call::Protection(path)],
        Call::File(slot, FileCall::LinkOpen { to }) => {
            vec![Call::File(slot, FileCall::Protection), Call::Protection(to)]
        }
        Call::File(_, FileCall::Copy { target: slot, .. }) | Call::File(slot, _) => {
            vec![Call::File(slot, FileCall::Protection)]
        }
        _ => Vec::new(),
    };
    calls.into_iter().try_fold(IFlags::empty(), |flags, call| {
        let bits = local.execute(Step { user: ROOT, call, ..step })?.returned().unwrap_or_default();
        Ok(flags | IFlags::from_bits_retain(u32::try_from(bits)?))
    })
}

/// Removes a tree, including its immutable and append-only files.
fn remove_tree(path: PathBuf) -> Result<()> {
    unprotect(&path)?;
    Ok(fs::remove_dir_all(path)?)
}

fn unprotect(path: &Path) -> Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() || kind.is_file() {
        let file = File::open(path)?;
        if let Ok(flags) = rustix::fs::ioctl_getflags(&file)
            && flags.intersects(PROTECTION_FLAGS)
        {
            rustix::fs::ioctl_setflags(&file, flags.difference(PROTECTION_FLAGS))?;
        }
    }
    if kind.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| unprotect(&entry?.path()))?;
    }
    Ok(())
}
