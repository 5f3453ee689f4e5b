//! A cluster on one host gains two more, so that its data must move apart while the steps go on. Meanwhile one
//! process runs a further server, for a disk with another label.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::driver::STEP_LIMIT;
use super::run::Weather;
use super::stage::{FAULT_STEPS, Stage, beside, chunk_files, set_weather};
use super::swarm::Element;
use crate::{shell, wait};

const FIRST_HOST: &str = "127.0.0.1";
/// The servers that move, with their new hosts. The other two stay on the first.
const MOVING: [(&str, &str); 2] = [("chunkserver-3", "127.0.0.3"), ("chunkserver-4", "127.0.0.4")];
/// The server whose process gets a further one, the name of that, and its disk below the cluster's directory.
const MIXED: &str = "chunkserver-1";
const FURTHER: &str = "chunkserver-1-100";
const FURTHER_DISK: &str = "further-disk";
const RETIRE_LIMIT: Duration = Duration::from_secs(180);

impl Stage<'_> {
    /// The servers return afterwards, because later faults expect that any placement is healthy.
    pub(super) fn separate_hosts(&mut self) -> Result<()> {
        self.driver.record.exercised.insert(Element::Balance);
        set_weather(&mut self.driver, Weather::Degraded)?;
        fs::create_dir(self.site.cluster.data().join(FURTHER_DISK))?;
        self.change_further_disk(&["disk", "add", "--force", "--label", "ssd"])?;
        self.driver.record.note_step("two chunkservers get hosts of their own");
        for (server, host) in MOVING {
            self.move_server(server, FIRST_HOST, host)?;
            self.driver.steps(FAULT_STEPS)?;
        }
        self.recover()?;
        let mut stranded = None;
        wait::until(STEP_LIMIT, "no chunk to have both copies on the first host", || {
            stranded = self.chunk_on_first_host()?;
            Ok(stranded.is_none())
        })
        .with_context(|| format!("false health: {}", stranded.unwrap_or_default()))?;
        set_weather(&mut self.driver, Weather::Degraded)?;
        self.remove_further_server()?;
        for (server, host) in MOVING {
            self.move_server(server, host, FIRST_HOST)?;
        }
        self.recover()
    }

    /// Describes a chunk that has files on two servers of the first host, and no copy elsewhere.
    fn chunk_on_first_host(&self) -> Result<Option<String>> {
        let [first, further, second] =
            [MIXED, FURTHER_DISK, "chunkserver-2"].map(|name| self.file_names(name));
        let on_two = &(&first & &further) | &(&(&first | &further) & &second);
        let elsewhere = &self.file_names(MOVING[0].0) | &self.file_names(MOVING[1].0);
        for name in on_two.difference(&elsewhere) {
            // A small copy that repair has fetched is in a container, and has no file of its own.
            let name = name.to_string_lossy();
            let chunk = format!("0x{}", name.split('.').next().unwrap_or_default());
            let shown =
                shell::finish(&mut self.site.cluster.mooseng(&["chunk", "show", &chunk]), STEP_LIMIT)?;
            let is_elsewhere = |line: &str| {
                MOVING.iter().any(|(server, _)| line.starts_with(server)) && line.contains(" good ")
            };
            if name.contains(".p") || !shown.stdout.lines().any(is_elsewhere) {
                return Ok(Some(format!("{name}: {}{}", shown.stdout, shown.stderr)));
            }
        }
        Ok(None)
    }

    fn move_server(&mut self, server: &str, from: &str, to: &str) -> Result<()> {
        self.site.cluster.replace(server, |cluster| cluster.change_host(server, from, to))
    }

    /// Runs a command on the disk of the further server, while the steps go on.
    fn change_further_disk(&mut self, words: &[&str]) -> Result<()> {
        self.driver.record.note_step(&words.join(" "));
        let cluster = &self.site.cluster;
        let mut command = cluster.mooseng(words);
        command.arg("--config").arg(cluster.config(MIXED)).arg(cluster.data().join(FURTHER_DISK));
        beside(
            move || shell::stdout_within(&mut command, RETIRE_LIMIT).map(drop),
            || self.driver.steps(FAULT_STEPS),
        )
    }

    fn remove_further_server(&mut self) -> Result<()> {
        self.change_further_disk(&["disk", "retire"])?;
        // It counts as up until it has been silent for a while.
        wait::until(STEP_LIMIT, "the further server to be removed", || {
            Ok(self.site.cluster.admin(&["server", "remove", FURTHER]).is_ok())
        })
    }

    fn file_names(&self, server: &str) -> BTreeSet<OsString> {
        let files = chunk_files(&self.site.cluster.data().join(server));
        files.iter().filter_map(|path| Some(path.file_name()?.to_owned())).collect()
    }
}
