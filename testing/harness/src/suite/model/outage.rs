//! An outage of several chunkservers that outlasts `repair_delay`. Calls must wait for them, and lose nothing.

use std::time::Duration;

use anyhow::{Context as _, Result};
use mooseng_types::INLINE_MAX;
use rustix::process::Signal;

use super::access::TOP;
use super::burst::ALL_KINDS;
use super::features::REPAIR_DELAY;
use super::run::{Run, Weather, original_servers};
use super::stage::{FAULT_STEPS, Stage, beside, set_weather};
use super::state::is_live;
use super::swarm::Element;
use crate::suite::applications::Site;
use crate::{shell, wait};

/// The lengths of an outage, in seconds. The longest also outlasts the 30 s for which a writer waits for space.
const LENGTHS_S: [u64; 5] = [14, 14, 14, 14, 42];
/// After this time the leader has begun to replace the copies of a silent server.
pub(super) const GIVEN_UP_AFTER: Duration = REPAIR_DELAY.saturating_add(Duration::from_secs(3));

/// How the servers leave.
#[derive(Clone, Copy, Debug)]
enum Absence {
    Stopped,
    Killed,
    Frozen,
}

/// What meets an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Burst,
    Steps,
}

impl Run<'_> {
    /// Leaves files with write leases, open tails or full stacks. Returns the path of one that has a chunk.
    fn prepare_outage(&mut self, load: Load) -> Result<String> {
        if load == Load::Steps || !self.has(Element::Snapshots) {
            self.write_unobserved()?;
            return self.stored_file();
        }
        let path = self.fill_stacks()?;
        if self.has(Element::Append) && self.vacant_name().is_some() {
            self.rotate_log()?;
        }
        Ok(path)
    }

    /// Returns the path of a live file that is too long to be inline. It creates one if necessary.
    pub(super) fn stored_file(&mut self) -> Result<String> {
        loop {
            let mut files = self.files(is_live);
            files.retain(|(_, id)| self.tree.objects[*id].content.size() > INLINE_MAX);
            if !files.is_empty() {
                return Ok(self.pick(&files).0);
            }
            self.create(Element::Large)?;
            self.sync_mounts()?;
        }
    }
}

impl Stage<'_> {
    pub(super) fn outages(&mut self) -> Result<()> {
        self.outage(Load::Burst)?;
        if self.random.below(2) == 0 {
            self.outage(Load::Steps)?;
        }
        Ok(())
    }

    fn outage(&mut self, load: Load) -> Result<()> {
        set_weather(&mut self.driver, Weather::Calm)?;
        let path = self.driver.ask(move |run| run.prepare_outage(load))?;
        let servers = self.choose_victims(&path)?;
        let absence = self.pick(&[Absence::Stopped, Absence::Killed, Absence::Frozen]);
        let length = Duration::from_secs(self.pick(&LENGTHS_S));
        // A call that begins early is waiting at the moment when the leader gives the servers up.
        let lead_time = self.pick(&[Duration::ZERO, GIVEN_UP_AFTER, GIVEN_UP_AFTER]);
        set_weather(&mut self.driver, Weather::Degraded)?;
        self.driver.record.note_step(&format!("fault: {servers:?} are {absence:?} for {length:?}"));
        for server in &servers {
            absence.begin(self.site, server)?;
        }
        let end_outage = || {
            wait::sleep(length)?;
            let named = servers.iter().try_for_each(|server| self.site.wait_named(server, "SERVER_DOWN"));
            servers.iter().try_for_each(|server| absence.end(self.site, server))?;
            named.context("false health")
        };
        let meet_outage = || {
            wait::sleep(lead_time)?;
            match load {
                Load::Burst => self.driver.perform(|run| run.burst(&ALL_KINDS)),
                Load::Steps => self.driver.steps(FAULT_STEPS),
            }
        };
        beside(end_outage, meet_outage).context("outage")?;
        self.driver.record.exercised.insert(Element::Outage);
        self.driver.record.note_step("the fault has ended");
        self.driver.perform(|run| run.audit().map(drop))?;
        self.recover()
    }

    /// Chooses two or three of the four servers, beginning with the holders of a file's first chunk.
    pub(super) fn choose_victims(&mut self, path: &str) -> Result<Vec<String>> {
        let info: serde_json::Value =
            self.site.cluster.admin_json(&["file", "info", &format!("/{TOP}/{path}")])?;
        let copies = info["chunks"][0]["copies"].as_array().into_iter().flatten();
        let holders: Vec<&str> = copies.filter_map(|copy| copy["name"].as_str()).collect();
        let mut servers = original_servers();
        let first = self.random.index(servers.len());
        servers.rotate_left(first);
        servers.sort_by_key(|server| !holders.contains(&server.as_str()));
        let count = self.pick(&[2, 2, 3]).max(holders.len());
        servers.truncate(count.min(servers.len() - 1));
        Ok(servers)
    }
}

impl Absence {
    fn begin(self, site: &Site, server: &str) -> Result<()> {
        match self {
            Self::Stopped => site.cluster.stop_one(server)?,
            Self::Killed => site.cluster.kill(server)?,
            Self::Frozen => shell::signal(site.cluster.pid(server)?, Signal::STOP),
        }
        Ok(())
    }

    fn end(self, site: &mut Site, server: &str) -> Result<()> {
        match self {
            Self::Stopped | Self::Killed => site.cluster.restart(server)?,
            Self::Frozen => shell::signal(site.cluster.pid(server)?, Signal::CONT),
        }
        Ok(())
    }
}
