//! Chunkservers die just after synced writes, and others adopt their disks. Nothing may be lost, or be given up.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::access::{TOP, Via};
use super::burst::{ALL_KINDS, CHANGES, WRITES};
use super::driver::STEP_LIMIT;
use super::hosts::Hosts;
use super::outage::GIVEN_UP_AFTER;
use super::run::{Run, Weather, original_servers};
use super::stage::{FAULT_STEPS, Stage, beside, set_weather, start_mounts};
use super::state::is_live;
use super::swarm::Element;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::suite::applications::Site;
use crate::suite::loop_disk::{JournalFlush, LoopDisk};
use crate::{shell, wait};

/// The time for an adopter to report its new copies. The leader's advice is not judged before that.
const REPORT_TIME: Duration = Duration::from_secs(3);
/// The manual promises readable files after `repair_delay`.
const READABLE_LIMIT: Duration = Duration::from_secs(45);
/// With these words `file repair` advises a step that loses data.
const BAD_ADVICE: [&str; 4] = ["--force", "give up", "backup", "are lost"];
/// With these words it offers a copy that loses nothing, so `--force` only saves time.
const HARMLESS_ADVICE: &str = "has all its synced data";
/// The new servers' ports, counted from that of the last old one. The cluster uses none of them.
const NEW_PORTS_FROM: u16 = 10;

/// What happens to the two mounts, which have the write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writers {
    Running,
    Unmounted,
    Killed,
}

/// What happens to the disks of the dead servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disks {
    Mounted,
    Remounted,
    PowerCut,
}

impl Run<'_> {
    /// Writes to every file, and syncs it. Returns the path of one that has a chunk.
    fn prepare_adoption(&mut self, writers: Writers) -> Result<String> {
        if writers != Writers::Running {
            // The locks would outlive their mount for a moment.
            self.close_all()?;
        }
        self.stored_file()?;
        self.burst(&WRITES)?;
        self.write_unobserved()?;
        if writers == Writers::Unmounted {
            self.close_all()?;
        }
        self.stored_file()
    }
}

impl Stage<'_> {
    pub(super) fn adopt_disks(&mut self, hosts: Option<&Hosts>) -> Result<()> {
        self.site.wait_healthy().context("redundancy does not return")?;
        let writers = self.pick(&[Writers::Running, Writers::Running, Writers::Unmounted, Writers::Killed]);
        let disks = self.pick(&[Disks::Mounted, Disks::Remounted, Disks::PowerCut]);
        let path = self.driver.ask(move |run| run.prepare_adoption(writers))?;
        let dead = self.choose_victims(&path)?;
        set_weather(&mut self.driver, Weather::Degraded)?;
        self.driver.record.note_step(&format!("fault: {dead:?} die; disks {disks:?}, mounts {writers:?}"));
        self.kill_for_good(&dead, writers, disks)?;
        let living = self.replenish_servers(&dead, hosts)?;
        let mut moves = Vec::new();
        for server in &dead {
            let points: Vec<PathBuf> = self.site.disks_of(server).map(|disk| disk.point.clone()).collect();
            for point in points {
                moves.push((point, self.pick(&living)));
            }
        }
        self.driver.perform(move |run| {
            run.servers = living;
            Ok(())
        })?;
        self.move_disks(&moves).context("adoption")?;
        self.driver.record.exercised.insert(Element::Adoption);
        self.driver.perform(|run| run.audit().map(drop))?;
        self.driver.perform(|run| run.burst(&CHANGES)).context("adoption")?;
        for server in &dead {
            self.driver.record.note_step(&format!("remove {server}"));
            self.site.cluster.admin_eventually(&["server", "remove", server]).context("adoption, removal")?;
        }
        self.driver.steps(FAULT_STEPS)?;
        self.recover()
    }

    fn kill_for_good(&mut self, servers: &[String], writers: Writers, disks: Disks) -> Result<()> {
        if writers == Writers::Unmounted {
            self.mounts.drain(..).try_for_each(ExtraMount::stop)?;
        }
        // All stop at once, so that no writer moves on to the last of them.
        let pids = servers.iter().map(|server| self.site.cluster.pid(server)).collect::<Result<Vec<_>>>()?;
        pids.iter().for_each(|pid| shell::signal(*pid, Signal::STOP));
        if writers == Writers::Killed {
            self.mounts.iter().for_each(|mount| mount.signal(Signal::KILL));
            self.driver.perform(|run| {
                run.held.retain(|handle| handle.via == Via::Library);
                Ok(())
            })?;
            self.mounts.clear();
        }
        for server in servers {
            if disks == Disks::PowerCut {
                self.site.disks_of(server).try_for_each(|disk| disk.shut_down(JournalFlush::None))?;
            }
            self.site.cluster.kill(server)?;
        }
        if disks != Disks::Mounted {
            servers.iter().flat_map(|server| self.site.disks_of(server)).try_for_each(LoopDisk::remount)?;
        }
        if writers != Writers::Running {
            self.mounts = start_mounts(&self.site.cluster)?;
            let supervisors = [self.mounts[0].pid(), self.mounts[1].pid()];
            self.driver.perform(move |run| {
                run.setup.supervisors = supervisors;
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Starts as many new servers as the classes need, and sometimes one more. Returns all that run.
    fn replenish_servers(&mut self, dead: &[String], hosts: Option<&Hosts>) -> Result<Vec<String>> {
        let mut living = original_servers();
        living.retain(|server| !dead.contains(server));
        let needed = if self.swarm.has(Element::Encoding) { 3 } else { 2 };
        let wanted = needed + self.random.index(2);
        for number in 0..wanted.saturating_sub(living.len()) {
            let server = start_new_server(self.site, hosts, number as u16)?;
            self.driver.record.note_step(&format!("{server} is new"));
            living.push(server);
        }
        Ok(living)
    }

    /// Gives each disk to its adopter, perhaps while calls wait for it, and waits until no chunk is missing.
    fn move_disks(&mut self, moves: &[(PathBuf, String)]) -> Result<()> {
        let delay = self.pick(&[Duration::ZERO, GIVEN_UP_AFTER]);
        let has_callers = self.random.below(2) == 0;
        let files = self.driver.ask(|run| Ok(run.files(is_live)))?;
        let paths: Vec<String> = files.iter().map(|(path, _)| format!("/{TOP}/{path}")).collect();
        self.driver.record.note_step(&format!("adopt after {delay:?}: {moves:?}"));
        let site = &*self.site;
        let mut advice = None;
        let adopt = || {
            wait::sleep(delay)?;
            for (point, adopter) in moves {
                let words = ["disk", "add", &point.to_string_lossy()];
                shell::stdout_within(&mut site.cluster.mooseng_for(adopter, &words), STEP_LIMIT)?;
            }
            wait::sleep(REPORT_TIME)?;
            let mut findings = String::new();
            let waited = wait::until(READABLE_LIMIT, "the adopted copies to count", || {
                if advice.is_none() {
                    advice = bad_advice(site, &paths)?;
                }
                findings = site.health()?["findings"].to_string();
                Ok(!findings.contains("CHUNKS_MISSING") && !findings.contains("CHUNKS_NOT_COUNTED"))
            });
            waited.with_context(|| format!("`health` printed {findings}"))
        };
        let call = || if has_callers { self.driver.perform(|run| run.burst(&ALL_KINDS)) } else { Ok(()) };
        let result = beside(adopt, call);
        if let Some(advice) = advice {
            self.driver.record.note_finding(&format!("adoption, bad advice: {advice}"));
        }
        result
    }
}

/// Returns a line in which `file repair` advises giving data up.
fn bad_advice(site: &Site, paths: &[String]) -> Result<Option<String>> {
    let mut repair = site.cluster.mooseng(&["file", "repair", "--dry-run"]);
    let done = shell::finish(repair.args(paths), STEP_LIMIT)?;
    let lines = done.stdout.lines().chain(done.stderr.lines());
    let mut lines = lines.filter(|line| !line.contains(HARMLESS_ADVICE));
    Ok(lines.find(|line| BAD_ADVICE.iter().any(|words| line.contains(words))).map(str::to_owned))
}

/// Starts a server with an empty disk. Returns its name.
fn start_new_server(site: &mut Site, hosts: Option<&Hosts>, number: u16) -> Result<String> {
    let cluster = &mut site.cluster;
    let name = format!("chunkserver-{}", cluster.chunkservers() + 1 + u32::from(number));
    LoopDisk::create(cluster.data(), &format!("{name}/disk"))?;
    match hosts {
        Some(hosts) => hosts.configure_chunkserver(cluster, &name)?,
        None => configure_on_new_port(cluster, &name, number)?,
    }
    cluster.restart(&name)?;
    cluster.admin_eventually(&["disk", "list", &name])?;
    Ok(name)
}

/// Configures a new server like the last of the original ones.
fn configure_on_new_port(cluster: &Cluster, name: &str, number: u16) -> Result<()> {
    let template = format!("chunkserver-{}", cluster.chunkservers());
    let text = fs::read_to_string(cluster.config(&template))?;
    let listen = text.lines().find(|line| line.starts_with("listen =")).context("no address")?;
    let old_port: u16 = listen.trim_end_matches('"').rsplit(':').next().unwrap_or_default().parse()?;
    let port = old_port + NEW_PORTS_FROM + number;
    let text = text.replace(&template, name).replace(&format!(":{old_port}\""), &format!(":{port}\""));
    Ok(fs::write(cluster.config(name), text)?)
}
