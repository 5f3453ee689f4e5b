//! The whole configuration file: the first server, and further ones for the disks with other labels.
//!
//! All run in one process and share their other keys (docs/design/disks.md#labels).

use std::path::{Path, PathBuf};

use mooseng_env::config::{self, ConfigError, FurtherAddresses};
use mooseng_types::address::Address;
use serde::{Deserialize, Serialize};

use crate::config::Config;

const KEY: &str = "further_servers";
/// The keys that are not those of [`Config`].
const OTHER_KEYS: &[&str] = &[KEY, "storage_address", "other_addresses"];
/// The distance between the ports of a host's servers, unless they are configured otherwise. The ports next to the first
/// server's belong to the other daemons.
const PORT_STEP: u16 = 100;

/// One entry of `further_servers`.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct FurtherServer {
    /// Its labels, in place of the first server's.
    pub labels: Vec<String>,
    /// What it adds to every port of the first server. This also names its directory, so it must not change.
    pub port_offset: u16,
    /// Its chunk directories.
    pub disks: Vec<PathBuf>,
}

/// The key `further_servers` alone.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Further {
    further_servers: Vec<FurtherServer>,
}

/// The configuration of one of a host's servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerConfig {
    /// 0 for the first server.
    pub port_offset: u16,
    /// Its keys.
    pub config: Config,
    /// Its addresses besides the first.
    pub addresses: FurtherAddresses,
}

/// The configuration of all servers of a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostConfig {
    /// Never empty.
    servers: Vec<ServerConfig>,
}

impl HostConfig {
    /// The most servers of one process. They share its connections and open files.
    pub const SERVERS_MAX: usize = 8;

    /// Reads and checks a configuration.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let mut config: Config = config::parse_except(text, OTHER_KEYS)?;
        config.normalize()?;
        config.check()?;
        let addresses = FurtherAddresses::parse(text, &config.listen)?;
        let mut host = Self { servers: vec![ServerConfig { port_offset: 0, config, addresses }] };
        for further in config::parse::<Further>(text)?.further_servers {
            host.add(further)?;
        }
        Ok(host)
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Returns the servers, beginning with the first.
    #[must_use]
    pub fn servers(&self) -> &[ServerConfig] {
        &self.servers
    }

    /// Returns the keys of the first server.
    #[must_use]
    pub fn first(&self) -> &Config {
        &self.servers[0].config
    }

    /// Returns the port offset of the further server at this position, from 1, on a new host.
    #[must_use]
    pub fn default_port_offset(position: usize) -> u16 {
        u16::try_from(position).unwrap_or(u16::MAX).saturating_mul(PORT_STEP)
    }

    /// Returns the port offset for another server.
    #[must_use]
    pub fn free_port_offset(&self) -> u16 {
        let is_free = |offset: &u16| self.servers.iter().all(|server| server.port_offset != *offset);
        (1..=self.servers.len()).map(Self::default_port_offset).find(is_free).unwrap_or(PORT_STEP)
    }

    /// Adds a server, and returns its configuration.
    pub fn add(&mut self, further: FurtherServer) -> Result<&ServerConfig, ConfigError> {
        let bad = |problem: String| ConfigError::value(KEY, problem);
        if self.servers.len() >= Self::SERVERS_MAX {
            return Err(bad(format!("a host has at most {} servers", Self::SERVERS_MAX)));
        }
        if self.servers.iter().any(|server| server.port_offset == further.port_offset) {
            return Err(bad("give each server a port_offset of its own, above 0".into()));
        }
        let server = self.derive(further).map_err(|error| bad(error.to_string()))?;
        for disk in &server.config.disks {
            let overlaps = |other: &PathBuf| disk.starts_with(other) || other.starts_with(disk);
            if self.servers.iter().any(|other| other.config.disks.iter().any(overlaps)) {
                return Err(bad(format!("{} overlaps a disk of another server, remove one", disk.display())));
            }
        }
        self.servers.push(server);
        Ok(&self.servers[self.servers.len() - 1])
    }

    /// Returns the first server's configuration with the differences of a further one.
    fn derive(&self, further: FurtherServer) -> Result<ServerConfig, ConfigError> {
        let FurtherServer { labels, port_offset, disks } = further;
        let first = &self.servers[0];
        let mut config = Config { labels, disks, ..first.config.clone() };
        config.data = first.config.data.join(format!("further-{port_offset}"));
        config.certificate_file = first.config.certificate_path();
        config.normalize()?;
        if !config.name.is_empty() {
            config.name = format!("{}-{port_offset}", config.name);
        }
        let mut addresses = first.addresses.clone();
        let single = [&mut config.listen, &mut config.advertise, &mut addresses.storage_address];
        for address in single.into_iter().chain(&mut addresses.other_addresses) {
            shift_port(address, port_offset)?;
        }
        config.check()?;
        Ok(ServerConfig { port_offset, config, addresses })
    }

    /// Prints the keys that [`Config`] lacks, for `--check-config`.
    pub(crate) fn print_other_keys(&self) {
        config::print(&self.servers[0].addresses);
        let entry = |server: &ServerConfig| FurtherServer {
            labels: server.config.labels.clone(),
            port_offset: server.port_offset,
            disks: server.config.disks.clone(),
        };
        config::print(&Further { further_servers: self.servers[1..].iter().map(entry).collect() });
    }
}

/// Adds `offset` to the port of an address. An empty address stays, and so does port 0, which asks for any free port.
fn shift_port(text: &mut String, offset: u16) -> Result<(), ConfigError> {
    let Some(address) = Address::parse(text, 0).ok().filter(|address| address.port() > 0) else {
        return Ok(());
    };
    let Some(port) = address.port().checked_add(offset) else {
        return Err(ConfigError::value(
            "port_offset",
            format!("{address} plus {offset} is above port 65535"),
        ));
    };
    *text = address.with_port(port).to_string();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_server_follows_the_first() {
        let text = "name = 'a'\r\ndata = '/d'\r\nlisten = '*:7'\r\nadvertise = 'moose'\r\nlabels = 'hdd'\r\nrack = 'r'\r\n\
                    storage_address = 'fast'\r\nother_addresses = '[fd00::1]:20'\r\n\
                    Further-Servers = [{ labels = 'SSD', port_offset = 100, disks = '/ssd' }]\r\n";
        let host = HostConfig::parse(text).unwrap();
        let [first, further] = host.servers() else { panic!("{host:?}") };
        let expected = Config {
            name: "a-100".into(),
            data: "/d/further-100".into(),
            certificate_file: "/d/node.pem".into(),
            listen: "0.0.0.0:107".into(),
            advertise: "moose:107".into(),
            labels: vec!["ssd".into()],
            disks: vec!["/ssd".into()],
            ..first.config.clone()
        };
        assert_eq!(further.config, expected);
        assert_eq!(further.addresses.storage_address, "fast:107");
        assert_eq!(further.addresses.other_addresses, ["[fd00::1]:120"]);
        assert_eq!(host.free_port_offset(), 200);
    }

    #[test]
    fn invalid_further_server_is_refused_with_its_cause() {
        for (entry, expected) in [
            ("labels = 'a', port_offset = 0, disks = '/b'", "a port_offset of its own"),
            ("labels = 'a', port_offset = 60000, disks = '/b'", "above port 65535"),
            ("labels = 'a', disks = '/b'", "port_offset"),
            ("labels = 'a', port_offset = 1, disks = '/a/b'", "overlaps a disk of another server"),
            ("labels = 'a', port_offset = 1, disks = []", "disks: name 1"),
            ("labels = 's/d', port_offset = 1, disks = '/b'", "not a valid label"),
            ("labels = 'a', port_offset = 1, disks = '/b', rack = 'r'", "unknown field `rack`"),
        ] {
            let text = format!("disks = '/a'\nfurther_servers = [{{ {entry} }}]");
            let error = HostConfig::parse(&text).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains('\n'), "{entry}: {error}");
        }
    }
}
