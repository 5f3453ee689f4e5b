//! Asks a cluster about its health and its events, and remembers the conditions that it has reported.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::{shell, wait};

pub(super) const LIMIT: Duration = Duration::from_secs(90);

pub(super) struct Doctor {
    pub(super) cluster: Cluster,
    pub(super) provoked: BTreeSet<&'static str>,
}

impl Doctor {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, provoked: BTreeSet::new() }
    }

    pub(super) fn run(&self, words: &[&str]) -> Result<String> {
        shell::stdout_within(&mut self.cluster.mooseng(words), LIMIT)
    }

    pub(super) fn json(&self, words: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&[words, &["--json"]].concat())?)?)
    }

    /// Waits until the output of `health` is as wanted, and returns it.
    fn wait_for(&self, what: &str, is_wanted: impl Fn(&str) -> bool) -> Result<shell::Finished> {
        let mut last = None;
        let waited = wait::until(LIMIT, what, || {
            Ok(is_wanted(&last.insert(shell::finish(&mut self.cluster.mooseng(&["health"]), LIMIT)?).stdout))
        });
        let last = last.context("`health` has not finished")?;
        waited.with_context(|| format!("`health` printed: {}{}", last.stdout, last.stderr))?;
        Ok(last)
    }

    pub(super) fn wait_healthy(&self) -> Result<()> {
        let done = self.wait_for("a healthy cluster", |output| output == "healthy\n")?;
        ensure!(done.status.success(), "`health` of a healthy cluster: {}", done.status);
        Ok(())
    }

    /// Waits until `health` reports a condition with this text, with the next command and a matching exit code.
    pub(super) fn expect(&mut self, id: &'static str, text: &str) -> Result<()> {
        let names_it = |line: &str| line.contains(&format!(" {id}: ")) && line.contains(text);
        let done = self.wait_for(id, |output| output.lines().any(names_it))?;
        let output = done.stdout;
        let next = output.lines().skip_while(|line| !names_it(line)).nth(2);
        ensure!(next.is_some_and(|line| line.starts_with("    next: ")), "no command follows {id}: {output}");
        let code = match () {
            () if output.contains(" NO_LEADER: ") => 3,
            () if output.starts_with("ERROR") => 5,
            () => 4,
        };
        ensure!(done.status.code() == Some(code), "`health` printed {output} with {}", done.status);
        println!("provoked {id} {text}");
        self.provoked.insert(id);
        Ok(())
    }

    /// Returns all events that pass these filters.
    pub(super) fn events(&self, filters: &[&str]) -> Result<Vec<Value>> {
        let (words, mut reply) = ([&["events", "--limit", "0"], filters].concat(), Value::Null);
        // On a busy machine an election may be in progress.
        wait::until(LIMIT, "a leader to list the events", || {
            Ok(self.json(&words).map(|it| reply = it).is_ok())
        })?;
        reply["events"].as_array().cloned().context("no events")
    }

    pub(super) fn wait_event(&self, kind: &str, subject: &str, text: &str) -> Result<()> {
        let says_it = |event: &Value| event["message"].as_str().is_some_and(|message| message.contains(text));
        wait::until(LIMIT, &format!("the event that {subject} {text}"), || {
            Ok(self.events(&["--kind", kind, "--subject", subject])?.iter().any(says_it))
        })
    }
}
