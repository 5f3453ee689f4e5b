//! A Prometheus server on loopback, and the HTTP requests to it and to the daemons.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::metrics::get;
use crate::wait;

const LIMIT: Duration = Duration::from_secs(60);

/// A running server; dropping it stops it.
pub(super) struct Prometheus {
    child: Child,
    address: String,
}

impl Prometheus {
    /// Starts a server in `directory` with the configuration in `shipped`, but with a scrape every second.
    pub(super) fn start(shipped: &Path, targets: &Path, directory: &Path, port: u16) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let config = fs::read_to_string(shipped.join("prometheus.yml"))?;
        fs::write(directory.join("prometheus.yml"), config.replace("15s", "1s"))?;
        fs::copy(shipped.join("alerts.yml"), directory.join("alerts.yml"))?;
        fs::copy(targets, directory.join("prometheus-targets.json"))?;
        let (address, log) = (format!("127.0.0.1:{port}"), directory.join("log"));
        let mut command = Command::new("prometheus");
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address",
            &address,
        ]);
        command.current_dir(directory).stdin(Stdio::null()).stderr(File::create(&log)?);
        let mut server = Self { child: command.spawn().context("start prometheus")?, address };
        wait::until(LIMIT, "Prometheus to be ready", || {
            ensure!(server.child.try_wait()?.is_none(), "Prometheus ended: {}", fs::read_to_string(&log)?);
            Ok(get(&server.address, "/-/ready").is_ok_and(|(status, _)| status == 200))
        })?;
        Ok(server)
    }

    /// Returns the data of a call to the API.
    pub(super) fn api(&self, call: &str) -> Result<Value> {
        let (status, body) = get(&self.address, &format!("/api/v1/{call}"))?;
        ensure!(status == 200, "status {status}: {body}");
        Ok(serde_json::from_str::<Value>(&body)?["data"].take())
    }

    /// Whether the expression returns a number now. An empty histogram or a division by zero gives `NaN` instead.
    pub(super) fn has_data(&self, expression: &str) -> Result<bool> {
        let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = self.api(&format!("query?query={encoded}")).with_context(|| expression.to_owned())?;
        let series = data["result"].as_array().context("no result")?;
        Ok(series.iter().any(|series| series["value"][1].as_str().is_some_and(|value| value != "NaN")))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
