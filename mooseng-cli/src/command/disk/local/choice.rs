//! Chooses which of a host's servers takes a disk. Pure.

use std::path::Path;

use anyhow::bail;
use mooseng_chunkserver::local::{HostConfig, ServerConfig};

use crate::command::node::disks::are_equal;
use crate::command::node::usage;
use crate::output;
use mooseng_env::machine::Medium;

/// Returns the server whose configuration lists a disk.
pub(super) fn listing<'a>(host: &'a HostConfig, disk: &Path) -> Option<&'a ServerConfig> {
    host.servers().iter().find(|server| server.config.disks.iter().any(|listed| listed == disk))
}

/// Returns the server for a disk with these labels, or `None` if it needs a new one. The first choice is the server
/// that already lists the disk, then one with exactly these labels, then the only one that has all of them. `medium`
/// only adds a hint to the error if several have them.
pub(super) fn server_for<'a>(
    host: &'a HostConfig,
    disk: &Path,
    labels: &[String],
    medium: Option<Medium>,
) -> anyhow::Result<Option<&'a ServerConfig>> {
    let has_all = |server: &&ServerConfig| labels.iter().all(|label| server.config.labels.contains(label));
    if let Some(server) = listing(host, disk) {
        if !has_all(&server) {
            bail!(
                "{} is in use with {}: run `mooseng disk retire DIR` first, or change `labels` in the configuration for all disks of its server",
                output::path(disk),
                describe(server)
            );
        }
        return Ok(Some(server));
    }
    if let Some(server) = host.servers().iter().find(|server| are_equal(&server.config.labels, labels)) {
        return Ok(Some(server));
    }
    let suitable: Vec<&ServerConfig> = host.servers().iter().filter(has_all).collect();
    if suitable.len() <= 1 {
        return Ok(suitable.first().copied());
    }
    let choices: Vec<String> = suitable.into_iter().map(describe).collect();
    let hint = match medium {
        Some(medium) if labels.is_empty() => format!("; the kernel suggests {}", medium.label()),
        _ => String::new(),
    };
    Err(usage(&format!("this host has disks with {}: choose with --label{hint}", choices.join(" and with "))))
}

fn describe(server: &ServerConfig) -> String {
    match server.config.labels.as_slice() {
        [] => "no label".to_owned(),
        [label] => format!("the label {label}"),
        labels => format!("the labels {}", labels.join(",")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(text: &str, disk: &str, labels: &[&str]) -> Result<Option<u16>, String> {
        let host = HostConfig::parse(text).unwrap();
        let labels: Vec<String> = labels.iter().map(|label| (*label).to_owned()).collect();
        let server = server_for(&host, Path::new(disk), &labels, Some(Medium::Hdd));
        server.map(|server| server.map(|server| server.port_offset)).map_err(|error| error.to_string())
    }

    #[test]
    fn only_server_takes_a_disk_without_labels() {
        assert_eq!(choose("labels = 'A'", "/new", &[]), Ok(Some(0)));
        assert_eq!(choose("labels = 'A'", "/new", &["ssd"]), Ok(None));
    }

    #[test]
    fn mixed_host_never_guesses() {
        let text = "labels = 'hdd,A'\ndisks = '/a'\nfurther_servers = [
            { labels = 'ssd', port_offset = 100, disks = '/b' },
            { labels = 'hdd,B', port_offset = 200, disks = '/c' }]";
        assert_eq!(choose(text, "/new", &["ssd"]), Ok(Some(100)));
        assert_eq!(choose(text, "/new", &["B", "hdd"]), Ok(Some(200)));
        assert_eq!(choose(text, "/new", &["A"]), Ok(Some(0)));
        assert_eq!(choose(text, "/new", &["nvme"]), Ok(None));
        assert_eq!(choose(text, "/b", &[]), Ok(Some(100)));
        assert!(choose(text, "/new", &[]).unwrap_err().ends_with("the kernel suggests hdd"));
        assert!(choose(text, "/new", &["hdd"]).unwrap_err().contains("hdd,A and with the labels hdd,B"));
        assert!(choose(text, "/a", &["ssd"]).unwrap_err().contains("mooseng disk retire"));
    }
}
