//! The results of a test run, and their summary.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use crate::suite::Outcome;
use crate::wait;

struct Entry {
    name: String,
    result: Result<Outcome>,
    elapsed: Duration,
}

/// The results so far, shared by all lanes.
#[derive(Default)]
pub(super) struct Summary {
    entries: Mutex<Vec<Entry>>,
    stages: Mutex<Vec<(String, Duration)>>,
}

impl Summary {
    /// Runs one step, and records its result and duration.
    pub(super) fn record(&self, name: impl Display, step: impl FnOnce() -> Result<Outcome>) {
        let start = Instant::now();
        let result = wait::check_interrupt().and_then(|()| step());
        let entry = Entry { name: name.to_string(), result, elapsed: start.elapsed() };
        println!("=== {name}: {} ({} s)", entry.verdict(), entry.elapsed.as_secs());
        self.entries.lock().push(entry);
    }

    /// Runs a stage or its build, and records the duration.
    pub(super) fn time<T>(&self, name: String, stage: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let result = stage();
        self.stages.lock().push((name, start.elapsed()));
        result
    }

    /// Prints the failures and a table of all steps, so that the end of a long log is enough. Fails if a step did.
    pub(super) fn finish(&self, elapsed: Duration, forbids_skips: bool) -> Result<()> {
        let mut entries = self.entries.lock();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.elapsed));
        let mut failed = Vec::new();
        for Entry { name, result, .. } in entries.iter() {
            if let Err(error) = result {
                println!("=== {name}: FAILED: {error:#}");
                failed.push(name.as_str());
            }
        }
        for entry in entries.iter() {
            println!("{:<26} {:>5} s  {}", entry.name, entry.elapsed.as_secs(), entry.verdict());
        }
        for (name, elapsed) in self.stages.lock().iter() {
            println!("{name} took {} s", elapsed.as_secs());
        }
        let passed = entries.iter().filter(|entry| matches!(entry.result, Ok(Outcome::Passed))).count();
        let skipped = entries.len() - passed - failed.len();
        println!("{passed} passed, {} failed, {skipped} skipped in {} s", failed.len(), elapsed.as_secs());
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        ensure!(skipped == 0 || !forbids_skips, "CI allows no skipped check; the table gives the reasons");
        Ok(())
    }
}

impl Entry {
    fn verdict(&self) -> String {
        match &self.result {
            Ok(Outcome::Passed) => "passed".to_owned(),
            Ok(Outcome::Skipped(reason)) => format!("SKIPPED: {reason}"),
            Err(_) => "FAILED".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_fails_only_where_forbidden() {
        let summary = Summary::default();
        summary.record("first", || Ok(Outcome::Passed));
        assert!(summary.finish(Duration::ZERO, true).is_ok());
        summary.record("second", || Ok(Outcome::Skipped("needs root".into())));
        assert!(summary.finish(Duration::ZERO, false).is_ok());
        assert!(summary.finish(Duration::ZERO, true).is_err());
    }
}
