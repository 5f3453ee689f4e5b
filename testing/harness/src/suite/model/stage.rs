//! The cluster of a seed, and the faults that strike it between the model's steps.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rustix::process::Signal;

use super::access::TOP;
use super::driver::{Driver, Record, STEP_LIMIT};
use super::hosts::{GATEWAY_ADDRESS, Hosts};
use super::paths::Paths;
use super::run::{MOUNT_NAMES, Setup, USERS, Weather};
use super::swarm::{Element, Swarm};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::regions::{self, AWAY, HOME, Mirrored, Proxied, Stretched as _};
use crate::s3::S3;
use crate::suite::applications::{Case, Fault, Part, Site, repeating};
use crate::suite::script::Script;
use crate::suite::steps::EVERY_SECOND;
use crate::{shell, wait};

/// The steps before and after the faults, and twice during each.
const CALM_STEPS: usize = 70;
pub(super) const FAULT_STEPS: usize = 15;
/// A slow mount alternates between these times of standing still and of running. Its leases outlast that.
const STUTTER: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(40)];
/// The two mounts with their settings. A mount on another machine cannot read the servers' files.
const MOUNTS: [(&str, &str); 2] = [(MOUNT_NAMES[0], ""), (MOUNT_NAMES[1], "local_reads = false")];
const RTT: Duration = Duration::from_millis(4);

pub(super) fn run(options: &Options, library: &Path, swarm: &Swarm, record: &mut Record) -> Result<()> {
    if swarm.has(Element::Mirror) {
        return run_with_mirror(options, swarm, record);
    }
    if !swarm.has(Element::Hosts) {
        return run_on_site(Site::start(options)?, None, options, library, swarm, record);
    }
    let mut hosts = Hosts::create(options, swarm)?;
    let switch = hosts.network.switch.clone();
    switch.within(|| {
        let site = Site::start_with(options, || hosts.start_cluster())?;
        run_on_site(site, Some(&mut hosts), options, library, swarm, record)
    })
}

fn run_on_site(
    mut site: Site,
    hosts: Option<&mut Hosts>,
    options: &Options,
    library: &Path,
    swarm: &Swarm,
    record: &mut Record,
) -> Result<()> {
    let mounts = start_mounts(&site.cluster)?;
    let mut setup = setup(options, swarm, &mounts, site.cluster.mount_point().into());
    for user in USERS.into_iter().filter(|_| swarm.has(Element::S3)) {
        let id = user.to_string();
        let key =
            site.cluster.admin(&["s3", "key", "create", "--export", "/", "--user", &id, "--group", &id])?;
        let gateway = match hosts {
            Some(_) => S3::at(GATEWAY_ADDRESS.to_string(), &key)?,
            None => S3::with_key(&site.cluster, &key)?,
        };
        setup.gateways.push(gateway.with_present_time()?);
    }
    let script =
        swarm.has(Element::Library).then(|| Script::start(library, &site.cluster, "")).transpose()?;
    if let Some(script) = &script {
        // The program ends with the cluster. After a finding, it would wait for ever to save its data.
        fs::write(options.data.join("run/library.pid"), script.pid().to_string())?;
    }
    let driver = Driver::start(setup, script, record)?;
    let mut stage =
        Stage { swarm, random: Random::seeded(swarm.seed.rotate_left(32)), driver, site: &mut site, mounts };
    let result = stage.play(hosts);
    drop(stage);
    site.cluster.kill_all();
    result
}

pub(super) fn start_mounts(cluster: &Cluster) -> Result<Vec<ExtraMount>> {
    let mut mounts = Vec::new();
    for (name, settings) in MOUNTS {
        if cluster.has_own_host(name) {
            // It has a configuration already, with the addresses that its host can reach.
            mounts.push(ExtraMount::start_like(cluster, name, name, "", None)?);
        } else {
            mounts.push(ExtraMount::start(cluster, name, settings)?);
        }
    }
    Ok(mounts)
}

fn setup(options: &Options, swarm: &Swarm, mounts: &[ExtraMount], auditor: PathBuf) -> Setup {
    Setup {
        swarm: swarm.clone(),
        binary: options.binary.clone(),
        data: options.data.clone(),
        mounts: [mounts[0].point().into(), mounts[1].point().into(), auditor],
        supervisors: [mounts[0].pid(), mounts[1].pid()],
        gateways: Vec::new(),
    }
}

/// Runs steps during a fault.
fn endure(driver: &mut Driver<'_>, element: Element, weather: Weather) -> Result<()> {
    driver.record.exercised.insert(element);
    set_weather(driver, weather).and_then(|()| driver.steps(FAULT_STEPS))
}

/// Lets an operator act in another thread while the steps wait. The operator's failure explains that of the steps.
pub(super) fn beside(
    operator: impl FnOnce() -> Result<()> + Send,
    steps: impl FnOnce() -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(operator);
        let result = steps();
        thread.join().map_err(|_| anyhow!("the operator's thread panicked"))??;
        result
    })
}

pub(super) fn set_weather(driver: &mut Driver<'_>, weather: Weather) -> Result<()> {
    driver.perform(move |run| {
        run.end_drain()?;
        run.weather = weather;
        Ok(())
    })
}

/// The tree is a cell, whose mirror's region is lost or cut off for a while.
fn run_with_mirror(options: &Options, swarm: &Swarm, record: &mut Record) -> Result<()> {
    let mut regions = Proxied::start(options, RTT)?;
    Mirrored::create(&regions, TOP)?.add_mirror(&regions, &EVERY_SECOND)?;
    let mount = |(name, settings)| regions.mount(HOME, name, settings);
    let mounts = [mount(MOUNTS[0])?, mount(MOUNTS[1])?];
    let mut driver = Driver::start(setup(options, swarm, &mounts, regions.mount_point(AWAY)), None, record)?;
    driver.steps(CALM_STEPS)?;
    let faults =
        [(Element::Killed, regions::Fault::Kill(AWAY)), (Element::Frozen, regions::Fault::Isolate(AWAY))];
    for (element, fault) in faults.into_iter().filter(|(element, _)| swarm.has(*element)) {
        driver.record.note_step(&format!("fault: {fault:?}"));
        regions.begin(fault)?;
        endure(&mut driver, element, Weather::Failover)?;
        regions.end(fault)?;
        regions.wait_protected()?;
        wait::until(STEP_LIMIT, "the mirror's mount", || {
            Ok(crate::mounts::is_mounted(&regions.mount_point(AWAY)))
        })?;
        Mirrored::at(&regions, TOP)?.wait_until_used(&regions, AWAY)?;
        set_weather(&mut driver, Weather::Calm)?;
    }
    driver.steps(CALM_STEPS)?;
    driver.perform(|run| run.close_all().and_then(|()| run.await_reconciled()))?;
    driver.perform(|run| run.audit().map(drop))?;
    audit_without_mirrored_chunks(&mut regions, &mut driver)?;
    driver.perform(|run| run.remove_everything().and_then(|()| run.await_space()))?;
    drop(mounts);
    regions.cluster.kill_all();
    Ok(())
}

/// A new mount of the mirror reads everything while that region has no chunkserver, and so from the primary's.
fn audit_without_mirrored_chunks(regions: &mut Proxied, driver: &mut Driver<'_>) -> Result<()> {
    driver.record.note_step("fault: the mirror's chunkservers are killed");
    let [_, servers @ .., mount] = regions::daemons(AWAY);
    servers.iter().chain([&mount]).try_for_each(|name| regions.cluster.kill(name))?;
    regions.start_daemon(&mount)?;
    Mirrored::at(regions, TOP)?.wait_until_used(regions, AWAY)?;
    driver.perform(|run| run.audit_mirror_again())?;
    servers.iter().try_for_each(|name| regions.start_daemon(name))?;
    regions.wait_protected().map(drop)
}

pub(super) struct Stage<'a> {
    pub(super) swarm: &'a Swarm,
    pub(super) random: Random,
    pub(super) driver: Driver<'a>,
    pub(super) site: &'a mut Site,
    /// The two mounts of the steps.
    pub(super) mounts: Vec<ExtraMount>,
}

impl Stage<'_> {
    fn play(&mut self, mut hosts: Option<&mut Hosts>) -> Result<()> {
        self.driver.steps(CALM_STEPS)?;
        if self.swarm.has(Element::SlowMount) {
            self.slow_mount()?;
        }
        let faults = [
            (Element::Killed, Fault::Restarted),
            (Element::Frozen, Fault::Frozen),
            (Element::Full, Fault::Full),
        ];
        for (element, fault) in faults.into_iter().filter(|(element, _)| self.swarm.has(*element)) {
            self.strike(element, fault)?;
        }
        if let Some(hosts) = &mut hosts {
            Paths { stage: self, hosts, batches: 0 }.break_all()?;
        }
        if self.swarm.has(Element::Balance) && hosts.is_none() {
            self.separate_hosts()?;
        }
        if self.swarm.has(Element::Outage) {
            self.outages()?;
        }
        if self.swarm.has(Element::FullTrash) {
            self.fill_disks_with_trash()?;
        }
        self.driver.steps(CALM_STEPS)?;
        set_weather(&mut self.driver, Weather::Calm)?;
        if self.swarm.has(Element::Adoption) {
            self.adopt_disks(hosts.as_deref())?;
        }
        if self.swarm.has(Element::Restore) {
            return self.lose_masters();
        }
        if self.swarm.has(Element::Loss) {
            return self.lose_disks();
        }
        self.driver.perform(|run| run.close_all())?;
        self.site.wait_healthy().context("redundancy does not return")?;
        // That check needs the original servers.
        if !self.swarm.has(Element::Adoption) {
            let mounts = [self.mounts[0].point(), self.mounts[1].point()];
            super::liveness::check(self.site, mounts, &mut self.random, self.driver.record)?;
        }
        self.driver.perform(|run| {
            run.audit().and_then(|_| run.remove_everything()).and_then(|()| run.await_space())
        })?;
        let data = self.site.cluster.data();
        wait::until(STEP_LIMIT, "the servers to delete", || Ok(chunk_files(data).is_empty()))
            .context("space does not return")
    }

    pub(super) fn pick<T: Clone>(&mut self, among: &[T]) -> T {
        among[self.random.index(among.len())].clone()
    }

    /// Waits until `health` has no finding after a fault.
    pub(super) fn recover(&mut self) -> Result<()> {
        self.driver.perform(|run| run.close_all())?;
        self.site.wait_healthy().context("redundancy does not return")?;
        set_weather(&mut self.driver, Weather::Calm)
    }

    fn slow_mount(&mut self) -> Result<()> {
        let number = self.random.index(2);
        self.driver.record.note_step(&format!("fault: Mount({number}) is slow"));
        let pid = self.mounts[number].pid();
        let stutter = || {
            shell::signal(pid, Signal::STOP);
            let slept = wait::sleep(STUTTER[0]);
            shell::signal(pid, Signal::CONT);
            slept.and_then(|()| wait::sleep(STUTTER[1]))
        };
        repeating(stutter, || endure(&mut self.driver, Element::SlowMount, Weather::Degraded))?;
        set_weather(&mut self.driver, Weather::Calm)
    }

    /// Keeps a fault up until `health` has named it, and then waits until that has no finding.
    fn strike(&mut self, element: Element, fault: Fault) -> Result<()> {
        let parts = [Part::Server, Part::Server, Part::Leader, Part::Follower, Part::Disk];
        // `health` notices a frozen disk only under load.
        let part = parts[self.random.index(parts.len() - usize::from(fault == Fault::Frozen))];
        let (case, driver) = (Case(fault, part), &mut self.driver);
        driver.record.note_step(&format!("fault: {}", case.name()));
        // Every case begins by choosing the leader.
        set_weather(driver, Weather::Failover)?;
        case.inject(self.site, &mut || endure(driver, element, Weather::Failover))?;
        driver.record.note_step("the fault has ended");
        driver.steps(FAULT_STEPS)?;
        self.recover()
    }

    /// Takes a backup, goes on for a while, and then restores it.
    fn lose_masters(&mut self) -> Result<()> {
        self.driver.record.exercised.insert(Element::Restore);
        let steps = 6 + self.random.index(50);
        self.driver.perform(|run| run.back_up())?;
        for _ in 0..2 {
            self.driver.steps(steps / 2)?;
            self.driver.perform(|run| run.close_all().and_then(|()| run.pause(8)))?;
        }
        self.driver.record.note_step("fault: all masters are lost");
        let cluster = &mut self.site.cluster;
        self.mounts.iter().for_each(|mount| mount.signal(Signal::KILL));
        (1..=3).try_for_each(|number| cluster.kill(&format!("master-{number}")))?;
        let file = cluster.data().with_extension("backup");
        let words = ["backup", "restore", &file.to_string_lossy(), "--replace"];
        shell::stdout_within(&mut cluster.mooseng_for("master-1", &words), STEP_LIMIT)?;
        cluster.restart("master-1")?;
        self.driver.perform(|run| run.check_restore())?;
        self.site.cluster.admin_eventually(&["fsck"])?;
        self.driver.perform(|run| run.remove_everything().and_then(|()| run.await_space()))
    }

    /// The mounts' machine crashes, and some servers come back with empty disks.
    fn lose_disks(&mut self) -> Result<()> {
        self.driver.record.exercised.insert(Element::Loss);
        self.site.wait_healthy().context("redundancy does not return")?;
        let count = [1, 2, 3, 3][self.random.index(4)];
        self.driver.perform(|run| run.write_unobserved())?;
        self.driver.record.note_step(&format!("fault: both mounts and {count} disks are lost"));
        let (cluster, servers) =
            (&mut self.site.cluster, (2..2 + count).map(|number| format!("chunkserver-{number}")));
        let pids = servers.clone().map(|server| cluster.pid(&server)).collect::<Result<Vec<_>>>()?;
        pids.iter().for_each(|pid| shell::signal(*pid, Signal::STOP));
        self.mounts.iter().for_each(|mount| mount.signal(Signal::KILL));
        servers.clone().try_for_each(|server| cluster.kill(&server))?;
        self.driver.perform(|run| run.check_names())?;
        for server in servers {
            cluster.empty_disk(&server)?;
            cluster.restart(&server)?;
        }
        self.site.wait_named("chunkserver-2", "DISK_FAILED")?;
        self.driver.perform(move |run| run.check_loss(count).and_then(|()| run.remove_everything()))
    }
}

/// Lists the files of chunks below a directory, except those in a quarantine.
pub(super) fn chunk_files(server: &Path) -> Vec<PathBuf> {
    let (mut paths, mut found) = (vec![server.to_owned()], Vec::new());
    while let Some(path) = paths.pop() {
        let entries = fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.extend(entries.filter(|it| !it.ends_with("quarantine")));
        found.extend(path.extension().is_some_and(|it| it == "data").then_some(path));
    }
    found
}
