//! Firewalls that silently drop some of a host's connections, both new and established ones.

use anyhow::Result;

use super::hosts::{MASTER_PORT, MASTERS, SERVER_PORT, is_master};
use super::paths::{PATH_LIMIT, Paths, Report};
use super::run::{MOUNT_NAMES, original_servers};
use super::stage::beside;
use super::traffic::Load;
use crate::network::{Direction, Subnet};
use crate::wait;

/// What the firewall of a server does.
#[derive(Clone, Copy, Debug)]
enum Policy {
    AcceptsNothing,
    ConnectsNowhere,
    /// With a storage network, the other servers still reach it.
    AcceptsNothingPublic,
    AdmitsOnlyMasters,
}

impl Paths<'_, '_> {
    pub(super) fn firewall(&mut self, host: &str) -> Result<()> {
        match MOUNT_NAMES.iter().position(|mount| *mount == host) {
            Some(mount) if self.stage.random.below(2) == 0 => self.block_all_chunkservers(mount),
            Some(_) => self.block_one_chunkserver(host),
            None => self.block_server(host),
        }
    }

    fn block_server(&mut self, host: &str) -> Result<()> {
        let mut policies =
            vec![Policy::AcceptsNothing, Policy::ConnectsNowhere, Policy::AcceptsNothingPublic];
        if is_master(host) {
            policies.extend([Policy::AdmitsOnlyMasters; 2]);
        }
        let policy = self.stage.pick(&policies);
        self.note_fault(&format!("the firewall of {host} {policy:?}"));
        let network = &self.hosts.network;
        let requests = format!("tcp dport {{ {MASTER_PORT}, {SERVER_PORT} }}");
        for subnet in self.hosts.subnets(host) {
            match policy {
                Policy::AcceptsNothingPublic if subnet != Subnet::Public => {}
                Policy::AcceptsNothing | Policy::AcceptsNothingPublic => {
                    network.drop_packets(host, subnet, Direction::ToHost, &requests)?;
                }
                Policy::ConnectsNowhere => {
                    network.drop_packets(host, subnet, Direction::FromHost, &requests)?
                }
                Policy::AdmitsOnlyMasters => {
                    let mut masters = Vec::new();
                    for master in MASTERS {
                        masters.push(network.host(master)?.address(subnet)?.to_string());
                    }
                    let family = network.family.keyword();
                    let others = format!("{family} saddr != {{ {} }} meta l4proto tcp", masters.join(", "));
                    network.drop_packets(host, subnet, Direction::ToHost, &others)?;
                }
            }
        }
        self.endure(&Report::naming(host))?;
        self.hosts.network.pass_all_packets()
    }

    fn block_one_chunkserver(&mut self, mount: &str) -> Result<()> {
        let server = self.stage.pick(&original_servers());
        self.note_fault(&format!("a firewall keeps {mount} from {server}"));
        self.block_path(mount, &server)?;
        self.endure(&Report { hosts: vec![mount.to_owned(), server], ..Report::default() })?;
        self.hosts.network.pass_all_packets()
    }

    /// No working path exists, so a writer must wait until `health` has named its mount and the firewall is gone.
    fn block_all_chunkservers(&mut self, number: usize) -> Result<()> {
        let mount = MOUNT_NAMES[number];
        self.note_fault(&format!("a firewall keeps {mount} from all chunkservers"));
        for server in original_servers() {
            self.block_path(mount, &server)?;
        }
        let batch = self.next_batch(Load::CHUNKS, number);
        let report = Report { id: Some("PATH_BROKEN"), ..Report::naming(mount) };
        let site = &*self.stage.site;
        let hosts = &*self.hosts;
        let mut absence = None;
        let operate = || {
            let waited = wait::until(PATH_LIMIT, "`health`", || {
                absence = report.absence(site, hosts)?;
                Ok(absence.is_none())
            });
            hosts.network.pass_all_packets()?;
            // A missing report is a finding after which the run can go on.
            if absence.is_some() { Ok(()) } else { waited }
        };
        beside(operate, || self.stage.driver.perform(move |run| run.write_batch(batch)))?;
        self.note_report(&report, absence);
        self.stage.driver.perform(move |run| run.consume_batch(batch))
    }

    fn block_path(&self, mount: &str, server: &str) -> Result<()> {
        let network = &self.hosts.network;
        let source = network.host(self.hosts.apparent_source(mount))?.address(Subnet::Public)?;
        let matching = format!("{} saddr {source} meta l4proto tcp", network.family.keyword());
        network.drop_packets(server, Subnet::Public, Direction::ToHost, &matching)
    }
}
