//! The jobs of the long tier that have passed with the present sources, so that a stopped run resumes.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::job::Job;
use super::tiers::Stage;
use crate::sources;

/// The sources' digest, and then one line for each job.
const FILE: &str = "target/xtask-test/passed";

pub(super) struct Progress(File);

impl Progress {
    /// Removes the jobs that have passed from `stages`. If all have, they all run again.
    pub(super) fn resume(root: &Path, stages: &mut Vec<Stage>) -> Result<Progress> {
        let (path, digest) = (root.join(FILE), sources::digest(root)?);
        let text = fs::read_to_string(&path).unwrap_or_default();
        // A line without its end was cut short, and may look like another job's.
        let mut lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let mut passed: Vec<&str> = match lines.next() {
            Some(recorded) if recorded == digest => lines.collect(),
            Some(_) => {
                println!(
                    "the sources have changed, so earlier results do not count; --shard runs a single shard"
                );
                Vec::new()
            }
            None => Vec::new(),
        };
        let selected: Vec<String> = stages.iter().flat_map(|stage| &stage.jobs).map(Job::to_string).collect();
        match selected.iter().filter(|job| passed.contains(&job.as_str())).count() {
            0 => {}
            count if count == selected.len() => {
                passed.retain(|job| !selected.iter().any(|other| other == job))
            }
            count => {
                println!("resuming after {count} of {} checks; remove {FILE} to start again", selected.len())
            }
        }
        stages.retain_mut(|stage| {
            stage.jobs.retain(|job| !passed.contains(&job.to_string().as_str()));
            !stage.jobs.is_empty()
        });
        let lines: String =
            [digest.as_str()].into_iter().chain(passed).map(|line| format!("{line}\n")).collect();
        fs::create_dir_all(path.parent().context("the file has a directory")?)?;
        fs::write(&path, lines).with_context(|| format!("write {FILE}"))?;
        Ok(Progress(File::options().append(true).open(path)?))
    }

    pub(super) fn record(&self, job: &Job) -> Result<()> {
        (&self.0).write_all(format!("{job}\n").as_bytes()).with_context(|| format!("write {FILE}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::job::Load;

    /// Passes the first job that is left, and returns how many were left.
    fn pass_one(root: &Path) -> usize {
        let stage = |load| Stage::new("shard", vec![Job::new("smoke", load).unwrap()]);
        let mut stages = vec![stage(Load::Large), stage(Load::Small), stage(Load::Timed)];
        Progress::resume(root, &mut stages).unwrap().record(&stages[0].jobs[0]).unwrap();
        stages.len()
    }

    #[test]
    fn run_resumes_until_it_is_complete_or_a_source_changes() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("main.rs"), "one").unwrap();
        assert_eq!([(); 5].map(|()| pass_one(root.path())), [3, 2, 1, 3, 2]);
        fs::write(root.path().join("main.rs"), "two").unwrap();
        assert_eq!(pass_one(root.path()), 3);
    }
}
