//! The conventions of the command line (`docs/cli.md`), `status` and the `file` commands, on a real cluster.

mod files;
mod paths;
mod tree;
mod typed;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(90);

/// How a command ended.
#[derive(Debug)]
struct Ran {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Ran {
    fn new(command: &mut Command) -> Result<Self> {
        let done = shell::finish(command, LIMIT)?;
        Ok(Self { code: done.status.code().unwrap_or(-1), stdout: done.stdout, stderr: done.stderr })
    }

    /// Parses the output, which must consist of objects with a `schema`.
    fn json(&self) -> Result<Vec<Value>> {
        let values = serde_json::Deserializer::from_str(&self.stdout).into_iter::<Value>();
        let values: Vec<Value> = values.collect::<Result<_, _>>().with_context(|| format!("{self:?}"))?;
        ensure!(values.iter().all(|value| value["schema"] == 1), "JSON without a schema: {self:?}");
        Ok(values)
    }

    fn last(&self) -> Result<Value> {
        self.json()?.pop().with_context(|| format!("no JSON: {self:?}"))
    }

    fn expect(self, code: i32, text: &str) -> Result<Self> {
        let has_text = self.stdout.contains(text) || self.stderr.contains(text);
        ensure!(self.code == code && has_text, "expected exit code {code} and {text:?}: {self:?}");
        Ok(self)
    }
}

fn mooseng(cluster: &Cluster, words: &str) -> Result<Ran> {
    Ran::new(&mut cluster.mooseng(&words.split(' ').collect::<Vec<_>>()))
}

/// Returns the commands that a help text lists, under one heading or several.
pub(crate) fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let body = help.lines().skip_while(|line| !line.starts_with("Usage:"));
    let lists = body.take_while(|line| !["Arguments:", "Options:", "Global options:"].contains(line));
    lists
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|it| !["", "help"].contains(it))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    mooseng(&cluster, "class create three --keep 3 --trash-retention 1h")?.expect(0, "created")?;
    mooseng(&cluster, "class create one --keep 1")?.expect(0, "created")?;
    files::fill(&cluster)?;
    await_status(&cluster, "safe", 0)?;
    files::check(context, &cluster)?;
    let commands = tree::Commands::find(context, &cluster)?;
    commands.run_with_leader(&cluster)?;
    check_errors(&cluster)?;
    paths::check(context, &cluster)?;
    typed::check(context, &cluster)?;
    check_progress(context, &cluster)?;
    check_lost_server(context, &mut cluster)?;
    check_lost_masters(&mut cluster, &commands)?;
    cluster.stop()?;
    mooseng(&cluster, "status --json")?.expect(3, "no master is reachable")?.last()?;
    Ok(Outcome::Passed)
}

/// Waits until `status` gives this verdict and exit code, and checks that its screen fits.
fn await_status(cluster: &Cluster, safety: &str, code: i32) -> Result<Value> {
    let mut last = Value::Null;
    let waited = wait::until(LIMIT, &format!("the status {safety}"), || {
        let ran = mooseng(cluster, "status --json")?;
        last = ran.last()?;
        Ok(last["safety"] == safety && ran.code == code && (code != 0 || last["chunks"]["marked"] == 0))
    });
    waited.with_context(|| format!("last seen: {} {}", last["summary"], last["findings"]))?;
    let screen = mooseng(cluster, "status")?.stdout;
    println!("{screen}");
    let fits = screen.lines().count() < 24 && screen.lines().all(|line| line.chars().count() <= 80);
    ensure!(fits && screen.contains("next ") && !screen.contains('\x1b'), "a bad screen:\n{screen}");
    Ok(last)
}

fn check_errors(cluster: &Cluster) -> Result<()> {
    for (words, code, name) in [("server drain --json", 2, "usage"), ("class show none --json", 1, "failed")]
    {
        let error = mooseng(cluster, words)?.expect(code, "")?.last()?;
        ensure!(error["error"].is_string() && error["code"] == name && error["exit_code"] == code, "{error}");
    }
    Ok(())
}

/// A drain without a destination never ends, so its progress line must appear on a terminal.
fn check_progress(context: &Context, cluster: &Cluster) -> Result<()> {
    if !shell::has_program("script") {
        crate::skip::note("progress needs script(1)");
        return Ok(());
    }
    let screen = context.scratch.join("terminal");
    let line = r#"exec "$BINARY" --data "$DATA" server drain chunkserver-1 --force --wait"#;
    let mut script = Command::new("script");
    script.args(["-qfc", line, "/dev/null"]).env("BINARY", &context.binary).env("DATA", cluster.data());
    script
        .env("TERM", "xterm")
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::piped())
        .stdout(fs::File::create(&screen)?);
    let mut child = script.process_group(0).spawn()?;
    let seen =
        wait::until(LIMIT, "a rate and an ETA", || Ok(fs::read_to_string(&screen)?.contains("/s, ETA")));
    let running = mooseng(cluster, "status");
    // This also ends the wait.
    let undone = mooseng(cluster, "server drain chunkserver-1 --undo");
    wait::quietly(LIMIT, || seen.is_err() || child.try_wait().is_ok_and(|status| status.is_some()));
    shell::kill_group(&mut child);
    seen.with_context(|| fs::read_to_string(&screen).unwrap_or_default())?;
    ensure!(running?.stdout.contains("drain: chunkserver-1"), "status does not show the drain");
    undone?.expect(0, "cancelled").map(drop)
}

/// Stops the server with a file's only copy, and brings it back under a name that needs care.
fn check_lost_server(context: &Context, cluster: &mut Cluster) -> Result<()> {
    let copy = files::only_copy(context, cluster)?;
    let (name, id) = (copy["name"].as_str().context("no name")?, copy["server"].as_u64().context("no id")?);
    cluster.stop_one(name)?;
    let status = await_status(cluster, "unavailable", 5)?;
    ensure!(status["findings"][0]["id"] == "CHUNKS_MISSING", "{}", status["findings"]);
    files::check_damaged(context, cluster)?;

    let other = id % 3 + 1;
    let config = fs::read_to_string(cluster.config(name))?;
    let renamed = config.replace(&format!("name = \"{name}\""), &format!("name = \"odd\\u202e-{other}\""));
    ensure!(renamed != config, "no name in {config}");
    fs::write(cluster.config(name), renamed)?;
    cluster.restart(name)?;
    await_status(cluster, "safe", 0)?;
    let shown = format!(r"odd\xe2\x80\xae-{other}");
    mooseng(cluster, "server list")?.expect(0, &shown)?;
    mooseng(cluster, &format!("server drain {other} --force"))?.expect(1, "is ambiguous")?;
    ensure!(!mooseng(cluster, "server list")?.stdout.contains("draining"), "an ambiguous name was used");
    for word in [shown.clone(), format!("id:{id}")] {
        mooseng(cluster, &format!("server drain {word} --dry-run"))?.expect(0, &shown)?;
    }
    Ok(())
}

/// Freezes the leader, then kills its successor.
fn check_lost_masters(cluster: &mut Cluster, commands: &tree::Commands) -> Result<()> {
    let leader = |status: Value| status["leader"].as_str().map(str::to_owned).context("no leader");
    let first = leader(await_status(cluster, "safe", 0)?)?;
    let pid = cluster.pid(&first)?;
    shell::signal(pid, Signal::STOP);
    let checked = (|| {
        let second = leader(await_status(cluster, "degraded", 5)?)?;
        ensure!(second != first, "the frozen master still leads");
        cluster.kill(&second)?;
        await_status(cluster, "unavailable", 3)?;
        mooseng(cluster, "status")?.expect(3, "1 of 3 up, 2 needed; no answer from")?;
        commands.run_without_leader(cluster)
    })();
    shell::signal(pid, Signal::CONT);
    checked?;
    await_status(cluster, "degraded", 5).map(drop)
}
