//! A chunkserver crashes while the requests that it has forwarded wait in a queue of the storage network.
//!
//! The restarted server forwards their repetitions on the clients' network, so that the first ones arrive last. An append
//! begins with a truncation, which must then not remove the appended bytes.

use std::time::Duration;

use anyhow::Result;

use super::hosts::MASTERS;
use super::paths::Paths;
use super::run::original_servers;
use super::stage::{FAULT_STEPS, beside};
use super::traffic::Load;
use crate::network::Subnet;
use crate::wait;

const CRASHES: usize = 3;
/// The appends have reached the queue by then.
const CRASH_AFTER: Duration = Duration::from_millis(400);
/// The queue has delivered its packets by then.
const QUEUE_TIME: Duration = Duration::from_secs(3);

impl Paths<'_, '_> {
    /// Only chunkservers forward writes, so one of them stands in for another host.
    pub(super) fn congestion(&mut self, host: &str) -> Result<()> {
        let mut server = host.to_owned();
        if !original_servers().contains(&server) {
            server = self.stage.pick(&original_servers());
        }
        for crash in 0..CRASHES {
            self.expect_replication(std::slice::from_ref(&server), Subnet::Storage)?;
            self.crash_during_appends(&server, crash % 2)?;
        }
        self.stage.driver.steps(FAULT_STEPS)
    }

    fn crash_during_appends(&mut self, server: &str, writer: usize) -> Result<()> {
        let batch = self.next_batch(Load::APPENDED, writer);
        self.stage.driver.perform(move |run| run.begin_batch(batch))?;
        self.note_fault(&format!("{server} crashes behind a congested storage link"));
        self.hosts.network.congest(server, Subnet::Storage, MASTERS[0])?;
        let cluster = &mut self.stage.site.cluster;
        let crash = || {
            wait::sleep(CRASH_AFTER)?;
            cluster.kill(server)?;
            cluster.restart(server)?;
            wait::sleep(QUEUE_TIME)
        };
        beside(crash, || self.stage.driver.perform(move |run| run.finish_batch(batch)))?;
        self.hosts.network.end_congestion(server, Subnet::Storage)?;
        self.stage.driver.perform(move |run| run.consume_batch(batch))
    }
}
