//! The masters that the client's host remembers beside its configuration file.

use std::path::PathBuf;

use mooseng_env::FsDisk;
use mooseng_env::known_masters::{self, KnownMasters};
use parking_lot::Mutex;

use crate::common::config::ClientOptions;

/// Does nothing for a client without a configuration file.
#[derive(Debug)]
pub(crate) struct SavedMasters {
    config: Option<PathBuf>,
    configured: Vec<String>,
    /// What the root cell's leader has reported last.
    reported: Mutex<Vec<String>>,
    /// The masters that the host's files listed at the last `reload`; empty once the leader has replied again.
    reloaded: Mutex<Vec<String>>,
}

impl SavedMasters {
    pub(crate) fn new(options: &ClientOptions) -> Self {
        Self {
            config: options.source_file.clone(),
            configured: options.config.masters.clone(),
            reported: Mutex::default(),
            reloaded: Mutex::default(),
        }
    }

    /// Reads the files, which a command may have changed since the start.
    pub(crate) fn reload(&self) -> Vec<String> {
        let masters = self.config.as_deref().map(known_masters::of_host).unwrap_or_default();
        self.reloaded.lock().clone_from(&masters);
        masters
    }

    /// Returns the masters that were learned since the start, without any I/O.
    pub(crate) fn learned(&self) -> Vec<String> {
        let reported = self.reported.lock().clone();
        [reported, self.reloaded.lock().clone()].concat()
    }

    /// Records the masters that the root cell's leader reports.
    pub(crate) fn learn(&self, masters: &[String]) {
        let Some(config) = &self.config else { return };
        self.reloaded.lock().clear();
        let before = std::mem::replace(&mut *self.reported.lock(), masters.to_vec());
        // Only root can write beside the installed configuration, so a failure is normal and is no warning.
        if before != masters
            && let Err(error) = KnownMasters::beside(config).update(&FsDisk, &self.configured, masters)
        {
            tracing::info!(%error, "failed to remember the masters; the next start uses those known before");
        }
    }
}
