//! Starts and ends a *further server*: an additional chunkserver in the process of this host's first one, for disks
//! with other labels. It starts with the first such disk, and ends when the last one is removed.
//!
//! The process reads its servers from the configuration at its start, so it restarts itself for such a change.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mooseng_chunkserver::local::{self, Action, FurtherServer, HostConfig, Request};
use mooseng_env::owner::AsOwner;
use mooseng_env::{Clock as _, SystemClock};

use super::{LocalServer, request_to_add};
use crate::machine::disk_list;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a restart may take. After a clean stop, a start scans no disk but the new one.
const RESTART_MAX: Duration = Duration::from_secs(600);
/// How long a further server may take to start after the first.
const START_MAX: Duration = Duration::from_secs(120);

impl LocalServer {
    /// Adds a further server with one disk to the configuration of `self`, the first server, and returns the new one.
    pub(super) fn configure_further(
        &self,
        dir: &str,
        labels: &[String],
        force: bool,
    ) -> anyhow::Result<Self> {
        let path = Path::new(dir);
        let instance = self.call(Action::Check, &request_to_add(dir, force)?)?.instance;
        ensure!(
            instance != 0,
            "the chunkserver runs an earlier release: restart it, and repeat this command"
        );
        // A disk that a server has used before must belong to this cluster, and be idle.
        if local::owner_of(&[path.to_owned()])?.is_some() {
            local::check_adoptable(&self.data, path)?;
        }
        let mut port_offset = 0;
        self.change_config(|text| {
            let mut host = HostConfig::parse(text)?;
            port_offset = host.free_port_offset();
            let entry = FurtherServer { labels: labels.to_vec(), port_offset, disks: vec![path.to_owned()] };
            let changed = disk_list::with_server(text, &entry)?;
            let config = &host.add(entry)?.config;
            // The listener is dropped at once. It only proves that the port is free.
            mooseng_env::listener::bind_host(&config.listen).with_context(|| {
                format!("a further server cannot listen on {}: free that port", config.listen)
            })?;
            self.hand_over(path)?;
            let _owner = AsOwner::of(path)?;
            local::hand_to(&config.data, path)?;
            Ok(Some(changed))
        })?;
        let host = HostConfig::read(&self.config)?;
        let added = host.servers().iter().find(|server| server.port_offset == port_offset);
        Ok(self.sibling(added.context("the server was removed meanwhile")?))
    }

    /// Restarts the process of this first server, unless the `further` one runs there.
    pub(super) fn start_further(&self, further: &Self) -> anyhow::Result<()> {
        if further.is_running() {
            return Ok(());
        }
        output::note("restarting the chunkserver, to start a further server for these labels");
        self.restart()?;
        let clock = SystemClock::default();
        while !further.is_running() {
            ensure!(
                clock.monotonic() < START_MAX,
                "the further server has not started: see the chunkserver's log, and repeat this command"
            );
            clock.sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn is_running(&self) -> bool {
        self.call(Action::List, &Request::default()).is_ok()
    }

    /// Restarts the process, and waits until this server runs again.
    pub(super) fn restart(&self) -> anyhow::Result<()> {
        let old = self.call(Action::Restart, &Request::default())?.instance;
        let clock = SystemClock::default();
        loop {
            match self.call(Action::List, &Request::default()) {
                Ok(reply) if reply.instance != old => return Ok(()),
                Ok(reply) if !reply.restart_refusal.is_empty() => {
                    bail!(
                        "the chunkserver does not restart: {}; correct that, and repeat this command",
                        reply.restart_refusal
                    )
                }
                // The old process is still stopping, or the new one does not answer yet.
                Ok(_) | Err(_) => {}
            }
            ensure!(clock.monotonic() < RESTART_MAX, "the chunkserver has not returned: see its log");
            clock.sleep(POLL_INTERVAL);
        }
    }
}
