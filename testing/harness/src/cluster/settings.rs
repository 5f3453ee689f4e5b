//! Edits the configuration files of a cluster's daemons.

use std::fs;

use anyhow::{Context as _, Result, bail};

use super::Cluster;

impl Cluster {
    /// Sets a daemon's configuration key to this TOML value, from its next start on.
    pub(crate) fn set_key(&self, daemon: &str, key: &str, value: &str) -> Result<()> {
        let config = self.config(daemon);
        let text = fs::read_to_string(&config).with_context(|| format!("read {}", config.display()))?;
        Ok(fs::write(&config, with_key(&text, key, value))?)
    }

    /// Changes the host on which a daemon listens, from its next start.
    pub(crate) fn change_host(&self, daemon: &str, from: &str, to: &str) -> Result<()> {
        let config = self.config(daemon);
        let text = fs::read_to_string(&config)?;
        let changed = text.replace(&format!("\nlisten = \"{from}:"), &format!("\nlisten = \"{to}:"));
        if changed == text {
            bail!("{daemon} does not listen on {from}");
        }
        Ok(fs::write(config, changed)?)
    }
}

/// Returns the configuration with a top-level key set, placed before the first table.
fn with_key(text: &str, key: &str, value: &str) -> String {
    let is_other = |line: &&str| line.split('=').next().is_none_or(|other| other.trim() != key);
    format!("{key} = {value}\n{}\n", text.lines().filter(is_other).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_set_once_before_first_table() {
        let text = with_key("point = 1\nfsync = 2\n[tls]\nfsync_count = 3\n", "fsync", "4");
        assert_eq!(text, "fsync = 4\npoint = 1\n[tls]\nfsync_count = 3\n");
    }
}
