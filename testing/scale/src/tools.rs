//! The phases that time the command-line tools and a scrape of the leader's metrics.

use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mooseng_protocol::transport::Socket;

use crate::bench::Bench;

const COMMANDS: [(&str, &[&str]); 5] = [
    ("status", &["status"]),
    ("health", &["health"]),
    ("top", &["top", "--once"]),
    ("chunk_list", &["chunk", "list", "--endangered"]),
    ("fsck", &["fsck"]),
];

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    for (name, words) in COMMANDS {
        time(bench, name, words)?;
    }
    bench.status()?;
    let start = Instant::now();
    match scrape(&bench.masters.metrics_address(bench.observer.leader), bench.options.limit()) {
        Ok(bytes) => {
            bench.report.time("metrics_s", Some(start.elapsed()));
            bench.report.add("metrics_bytes", bytes);
        }
        Err(error) => bench.report.add("metrics_error", error.to_string()),
    }
    Ok(())
}

pub(crate) fn backup(bench: &mut Bench<'_>) -> Result<()> {
    time(bench, "create", &["backup", "create", "-"])
}

/// Runs a command, and discards its output.
fn time(bench: &mut Bench<'_>, name: &str, words: &[&str]) -> Result<()> {
    let mut command = bench.masters.tool();
    let start = Instant::now();
    let mut process = command.args(words).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let time = bench.until(start, |_| !matches!(process.try_wait(), Ok(None)));
    process.kill()?;
    let status = process.wait()?;
    bench.report.time(&format!("{name}_s"), time?);
    bench.report.add(&format!("{name}_exit"), status.code());
    Ok(())
}

/// Fetches `/metrics`, and returns the size of the body.
fn scrape(address: &str, limit: Duration) -> Result<usize> {
    let socket = Socket::connect(address.parse()?, limit)?;
    socket.set_read_timeout(Some(limit))?;
    (&socket).write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    (&socket).read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(
        head.split(' ').nth(1) == Some("200"),
        "the reply is {:?}",
        head.lines().next().unwrap_or_default()
    );
    Ok(body.len())
}
