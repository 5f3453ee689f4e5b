//! A cluster on one host gains two more, so that its data must move apart while the steps go on.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::driver::STEP_LIMIT;
use super::run::Weather;
use super::stage::{FAULT_STEPS, Stage, chunk_files, set_weather};
use super::swarm::Element;
use crate::{shell, wait};

const FIRST_HOST: &str = "127.0.0.1";
/// The servers that move, with their new hosts. The other two stay on the first.
const MOVING: [(&str, &str); 2] = [("chunkserver-3", "127.0.0.3"), ("chunkserver-4", "127.0.0.4")];

impl Stage<'_> {
    /// The servers return afterwards, because later faults expect that any placement is healthy.
    pub(super) fn separate_hosts(&mut self) -> Result<()> {
        self.driver.record.exercised.insert(Element::Balance);
        self.driver.record.note_step("two chunkservers get hosts of their own");
        set_weather(&mut self.driver, Weather::Degraded)?;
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
        for (server, host) in MOVING {
            self.move_server(server, host, FIRST_HOST)?;
        }
        self.recover()
    }

    /// Describes a chunk that has files on both servers of the first host, and no copy elsewhere.
    fn chunk_on_first_host(&self) -> Result<Option<String>> {
        let on_both = &self.file_names("chunkserver-1") & &self.file_names("chunkserver-2");
        let elsewhere = &self.file_names(MOVING[0].0) | &self.file_names(MOVING[1].0);
        for name in on_both.difference(&elsewhere) {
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
        self.site.cluster.replace(server, |cluster| {
            let path = cluster.config(server);
            let text = fs::read_to_string(&path)?;
            let moved = text.replace(&format!("\nlisten = \"{from}:"), &format!("\nlisten = \"{to}:"));
            ensure!(moved != text, "{server} does not listen on {from}");
            Ok(fs::write(path, moved)?)
        })
    }

    fn file_names(&self, server: &str) -> BTreeSet<OsString> {
        let files = chunk_files(&self.site.cluster.data().join(server));
        files.iter().filter_map(|path| Some(path.file_name()?.to_owned())).collect()
    }
}
