//! The faults of the network. Programs must go on whenever a working path exists, and `health` must name the broken one.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::hosts::{DOMAIN, Hosts, MASTERS, is_master};
use super::run::{MOUNT_NAMES, Weather, original_servers};
use super::stage::{FAULT_STEPS, Stage, set_weather};
use super::swarm::Element;
use super::traffic::Load;
use crate::network::{Direction, NameService, Subnet};
use crate::suite::applications::Site;
use crate::{emulation, status, wait};

/// The time for `health` or the traffic to follow a change of the network. The daemons need about a third of it.
pub(super) const PATH_LIMIT: Duration = Duration::from_secs(60);
const ATTEMPT_PAUSE: Duration = Duration::from_secs(2);
/// The conditions that describe a path.
const PATH_CONDITIONS: [&str; 4] =
    ["PATH_BROKEN", "PATH_DROPS_LARGE_PACKETS", "STORAGE_NETWORK_DOWN", "NAME_UNRESOLVED"];
const AIMS: [Element; 4] = [Element::AtLeader, Element::AtFollower, Element::AtServer, Element::AtMount];
const SLOW_BITS_PER_S: [u64; 2] = [2_000_000, 10_000_000];
/// A batch keeps a slow link busy for this long, which exceeds the time-out of a request.
const SLOW_BATCH_S: u64 = 20;
const SLOW_BATCH_FILES: u8 = 16;
/// The most that a slow link may carry for each hundred bytes of data.
const CARRIED_PERCENT_MAX: u64 = 150;
const LOSS_PERCENT: [u64; 3] = [1, 3, 5];

/// The finding that `health` must have.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) id: Option<&'static str>,
    /// The message has the name or an address of each.
    pub(super) hosts: Vec<String>,
    pub(super) word: &'static str,
}

impl Report {
    pub(super) fn naming(host: &str) -> Self {
        Self { hosts: vec![host.to_owned()], ..Self::default() }
    }

    /// Returns what `health` prints, unless that has this finding.
    pub(super) fn absence(&self, site: &Site, hosts: &Hosts) -> Result<Option<Value>> {
        let health = site.health()?;
        let is_wanted = |finding: &Value| {
            let message = finding["what"].as_str().unwrap_or_default();
            self.id.is_none_or(|id| finding["id"] == id)
                && message.contains(self.word)
                && self.hosts.iter().all(|host| hosts.is_named(host, message))
        };
        if health["findings"].as_array().is_some_and(|findings| findings.iter().any(is_wanted)) {
            return Ok(None);
        }
        Ok(Some(health))
    }
}

/// A stage whose daemons have hosts.
pub(super) struct Paths<'s, 'a> {
    pub(super) stage: &'s mut Stage<'a>,
    pub(super) hosts: &'s mut Hosts,
    /// The batches so far.
    pub(super) batches: u64,
}

impl Paths<'_, '_> {
    /// Injects each enabled fault once.
    pub(super) fn break_all(&mut self) -> Result<()> {
        let swarm = self.stage.swarm;
        for element in [Element::Hosts, Element::Names, Element::Ipv6, Element::StorageNetwork, Element::Nat]
        {
            if swarm.has(element) {
                self.stage.driver.record.exercised.insert(element);
            }
        }
        set_weather(&mut self.stage.driver, Weather::Calm)?;
        self.stage.driver.perform(|run| run.prepare_batches())?;
        if swarm.has(Element::StorageNetwork) {
            self.expect_replication(&all_servers(), Subnet::Storage)?;
        }
        self.inject(Element::SlowLink, Self::slow_link)?;
        self.inject(Element::PacketLoss, Self::packet_loss)?;
        self.inject(Element::SmallPackets, Self::small_packets)?;
        self.inject(Element::Firewall, Self::firewall)?;
        self.inject(Element::DeadNameServer, Self::dead_name_server)?;
        self.inject(Element::NewAddress, Self::new_address)?;
        self.inject(Element::StorageFailure, Self::storage_failure)?;
        self.inject(Element::Congestion, Self::congestion)
    }

    /// Lets a fault begin and end at some host, and then waits until `health` has no finding.
    fn inject(&mut self, element: Element, fault: fn(&mut Self, &str) -> Result<()>) -> Result<()> {
        if !self.stage.swarm.has(element) {
            return Ok(());
        }
        let host = self.choose_host()?;
        let may_depose = is_master(&host) || matches!(element, Element::StorageFailure);
        set_weather(&mut self.stage.driver, if may_depose { Weather::Failover } else { Weather::Degraded })?;
        fault(self, &host).with_context(|| format!("{element:?} at {host}"))?;
        self.stage.driver.record.exercised.insert(element);
        self.stage.driver.record.note_step("the fault has ended");
        let mut findings = String::new();
        let has_cleared = self.repeat_until(|paths| {
            findings = paths.stage.site.health()?["findings"].to_string();
            Ok(!PATH_CONDITIONS.iter().any(|id| findings.contains(id)))
        })?;
        if !has_cleared {
            self.stage.driver.record.note_finding(&format!("lasting finding after {element:?}: {findings}"));
        }
        self.stage.recover().with_context(|| format!("after {element:?} at {host}"))
    }

    fn choose_host(&mut self) -> Result<String> {
        let mut aims = AIMS.to_vec();
        aims.retain(|aim| self.stage.swarm.has(*aim));
        let aim = if aims.is_empty() { Element::AtLeader } else { self.stage.pick(&aims) };
        let status = status::wait_in_sync(PATH_LIMIT, || self.stage.site.cluster.mooseng(&[]))?;
        let host = match aim {
            Element::AtMount => self.stage.pick(&MOUNT_NAMES).to_owned(),
            Element::AtServer => self.stage.pick(&original_servers()),
            Element::AtFollower => status.follower(self.stage.random.index(2)).context("no follower")?.into(),
            _ => status.leader.context("no leader")?,
        };
        self.stage.driver.record.exercised.insert(aim);
        self.stage.driver.record.note_step(&format!("the next fault is {aim:?}: {host}"));
        Ok(host)
    }

    fn choose_subnet(&mut self, host: &str) -> Subnet {
        self.stage.pick(&self.hosts.subnets(host))
    }

    pub(super) fn note_fault(&mut self, text: &str) {
        self.stage.driver.record.note_step(&format!("fault: {text}"));
    }

    /// Returns whether an attempt that began within [`PATH_LIMIT`] has succeeded.
    pub(super) fn repeat_until(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<bool>,
    ) -> Result<bool> {
        let deadline = Instant::now() + emulation::stretched(PATH_LIMIT);
        loop {
            let is_last = Instant::now() >= deadline;
            if attempt(self)? {
                return Ok(true);
            }
            if is_last {
                return Ok(false);
            }
            wait::sleep(ATTEMPT_PAUSE)?;
        }
    }

    /// Runs steps, uses all paths until `health` has the report, and runs further steps.
    pub(super) fn endure(&mut self, report: &Report) -> Result<()> {
        self.stage.driver.steps(FAULT_STEPS)?;
        let mut absence = None;
        self.repeat_until(|paths| {
            paths.exchange(Load::CHUNKS)?;
            absence = report.absence(paths.stage.site, paths.hosts)?;
            Ok(absence.is_none())
        })?;
        self.note_report(report, absence);
        self.stage.driver.steps(FAULT_STEPS)
    }

    pub(super) fn note_report(&mut self, report: &Report, absence: Option<Value>) {
        let record = &mut self.stage.driver.record;
        match absence {
            Some(health) => {
                record.note_finding(&format!("health omits {:?}: {report:?} in {health}", report.hosts))
            }
            None => record.note_step(&format!("health has {report:?}")),
        }
    }

    fn drop_both_ways(&self, host: &str, subnet: Subnet, matching: &str) -> Result<()> {
        self.hosts.network.drop_packets(host, subnet, Direction::FromHost, matching)?;
        self.hosts.network.drop_packets(host, subnet, Direction::ToHost, matching)
    }

    fn slow_link(&mut self, host: &str) -> Result<()> {
        let subnet = self.choose_subnet(host);
        let bits_per_s = self.stage.pick(&SLOW_BITS_PER_S);
        self.note_fault(&format!("the {subnet} link of {host} has {bits_per_s} bit/s"));
        // The count of bytes must not include what earlier steps have left to write.
        self.stage.driver.perform(|run| run.sync_mounts())?;
        self.hosts.network.limit(host, subnet, bits_per_s)?;
        let file_bytes = bits_per_s / 8 * SLOW_BATCH_S / u64::from(SLOW_BATCH_FILES);
        let load = Load { files: SLOW_BATCH_FILES, file_bytes };
        for writer in 0..2 {
            let batch = self.next_batch(load, writer);
            let traffic = self.measure(&[(host, subnet)], move |run| {
                run.write_batch(batch)?;
                run.check_copies(batch)?;
                run.consume_batch(batch)
            })?;
            let carried = traffic[0].sent.max(traffic[0].received);
            if MOUNT_NAMES.contains(&host) && carried * 100 > load.bytes() * CARRIED_PERCENT_MAX {
                let text = format!("wasted link: {:?} for {} bytes of data", traffic[0], load.bytes());
                self.stage.driver.record.note_finding(&text);
            }
        }
        self.stage.driver.steps(FAULT_STEPS)?;
        self.hosts.network.lift_limit(host, subnet)
    }

    fn packet_loss(&mut self, host: &str) -> Result<()> {
        let subnet = self.choose_subnet(host);
        let percent = self.stage.pick(&LOSS_PERCENT);
        self.note_fault(&format!("the {subnet} link of {host} loses {percent}% of its packets"));
        self.drop_both_ways(host, subnet, &format!("numgen random mod 100 < {percent}"))?;
        for writer in 0..2 {
            let batch = self.next_batch(Load::CHUNKS, writer);
            self.stage.driver.perform(move |run| {
                run.write_batch(batch)?;
                run.check_copies(batch)?;
                run.consume_batch(batch)
            })?;
        }
        self.stage.driver.steps(2 * FAULT_STEPS)?;
        self.hosts.network.pass_all_packets()
    }

    fn small_packets(&mut self, host: &str) -> Result<()> {
        let subnet = self.choose_subnet(host);
        self.note_fault(&format!("the {subnet} link of {host} loses jumbo frames"));
        self.drop_both_ways(host, subnet, "meta length > 1500")?;
        if is_master(host) && subnet == Subnet::Public && self.stage.swarm.has(Element::StorageNetwork) {
            // No large packet takes this link while the master follows, and `health` names only paths in use.
            self.stage.site.lead_from(host)?;
        }
        self.exchange(Load::INLINE)?;
        self.endure(&Report::naming(host))?;
        self.hosts.network.pass_all_packets()
    }

    /// The switch keeps its name server, because a new command there could not know any address.
    fn dead_name_server(&mut self, host: &str) -> Result<()> {
        let service = self.stage.pick(&[NameService::Silent, NameService::Silent, NameService::Failing]);
        let mut report = Report { id: Some("NAME_UNRESOLVED"), word: DOMAIN, ..Report::naming(host) };
        let mut affected = vec![host.to_owned()];
        if self.stage.random.below(2) == 0 {
            affected = self.hosts.network.hosts().keys().cloned().collect();
            report.hosts.clear();
        }
        // A daemon has a working path only to a name that it has once looked up.
        self.exchange(Load::CHUNKS)?;
        self.note_fault(&format!("the name server is {service:?} for {affected:?}"));
        for host in &affected {
            self.hosts.set_name_service(host, service);
        }
        self.endure(&report)?;
        for host in &affected {
            self.hosts.set_name_service(host, NameService::Working);
        }
        Ok(())
    }

    /// The host keeps its new address, and must be in use again.
    fn new_address(&mut self, host: &str) -> Result<()> {
        let subnet = self.choose_subnet(host);
        self.note_fault(&format!("{host} has a new {subnet} address"));
        self.hosts.renumber(host, subnet)?;
        self.stage.driver.steps(FAULT_STEPS)?;
        let moved = [host.to_owned()];
        if subnet == Subnet::Storage {
            self.expect_replication(&moved, subnet)?;
        } else if is_master(host) {
            self.stage.site.lead_from(host)?;
        } else if !MOUNT_NAMES.contains(&host) {
            self.expect_traffic(&moved, [subnet], |_, [traffic]| {
                traffic.received >= Load::MEASURED.file_bytes
            })?;
        }
        self.exchange(Load::CHUNKS)?;
        self.stage.driver.steps(FAULT_STEPS)
    }

    /// One server loses its link to the storage network. If the host is a mount's, and sometimes otherwise, all do.
    fn storage_failure(&mut self, host: &str) -> Result<()> {
        let mut report = Report { id: Some("STORAGE_NETWORK_DOWN"), ..Report::naming(host) };
        let mut affected = vec![host.to_owned()];
        if self.stage.random.below(3) == 0 || MOUNT_NAMES.contains(&host) {
            affected = all_servers();
            report.hosts.clear();
        }
        self.note_fault(&format!("{affected:?} lose the storage network"));
        for server in &affected {
            self.hosts.network.unplug(server, Subnet::Storage)?;
        }
        self.endure(&report)?;
        self.expect_replication(&affected, Subnet::Public)?;
        self.stage.driver.record.note_step("the storage network returns");
        for server in &affected {
            self.hosts.network.plug(server, Subnet::Storage)?;
        }
        self.expect_replication(&all_servers(), Subnet::Storage)
    }
}

fn all_servers() -> Vec<String> {
    let mut servers = MASTERS.map(String::from).to_vec();
    servers.extend(original_servers());
    servers
}
