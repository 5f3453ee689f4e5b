//! The files in which a host remembers the masters, one address per line.
//!
//! They add to the configured addresses and never replace them, so a stale, damaged or missing file locks no one out.

use std::io;
use std::path::{Path, PathBuf};

use mooseng_types::address::Address;
use serde::Deserialize;

use crate::{Disk, FsDisk, config};

/// The most addresses in a file.
pub const MASTERS_MAX: usize = 256;

/// One such file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownMasters(PathBuf);

impl KnownMasters {
    /// The file of the daemon with this data directory.
    #[must_use]
    pub fn in_data(data: &Path) -> Self {
        Self(data.join("known-masters"))
    }

    /// The file of the clients with this configuration file.
    #[must_use]
    pub fn beside(config: &Path) -> Self {
        Self(config.with_extension("masters"))
    }

    /// Returns the addresses, sorted; none if the file is unreadable.
    pub fn read(&self, disk: &dyn Disk) -> Vec<String> {
        usable(String::from_utf8_lossy(&disk.read_whole(&self.0).unwrap_or_default()).lines())
    }

    /// Stores the `current` masters if they have changed. No file is created while all of them are `configured`.
    pub fn update(&self, disk: &dyn Disk, configured: &[String], current: &[String]) -> io::Result<()> {
        let stored = self.read(disk);
        let current = usable(current.iter().map(String::as_str));
        let is_needless = stored.is_empty() && current.iter().all(|master| configured.contains(master));
        if is_needless || current.is_empty() || current == stored {
            return Ok(());
        }
        disk.write_whole(&self.0, (current.join("\n") + "\n").as_bytes())
    }
}

/// Returns what a host remembers for the clients with this configuration file. Beside an installed `mount.toml`, that
/// includes the lists of the daemons, which learn while nothing is mounted but cannot write to `/etc`.
#[must_use]
pub fn of_host(client_config: &Path) -> Vec<String> {
    #[derive(Deserialize)]
    struct Daemon {
        data: PathBuf,
    }
    let of_daemon = |name| {
        let daemon: Daemon = config::load(&client_config.with_file_name(name), config::parse).ok()?;
        Some(KnownMasters::in_data(&daemon.data))
    };
    let daemons: &[&str] =
        if client_config.ends_with("mount.toml") { &["master.toml", "chunkserver.toml"] } else { &[] };
    let files = daemons.iter().filter_map(of_daemon).chain([KnownMasters::beside(client_config)]);
    let all: Vec<String> = files.flat_map(|file| file.read(&FsDisk)).collect();
    usable(all.iter().map(String::as_str))
}

/// Appends the `remembered` addresses that `masters` lacks. Returns whether there were any.
pub fn extend(masters: &mut Vec<String>, mut remembered: Vec<String>) -> bool {
    remembered.retain(|address| !masters.contains(address));
    let has_grown = !remembered.is_empty();
    masters.append(&mut remembered);
    has_grown
}

/// Returns the lines that are addresses to which one can connect, sorted and without duplicates.
fn usable<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let is_usable = |line: &&str| {
        Address::parse(line, 0).is_ok_and(|address| address.port() > 0 && !address.is_wildcard())
    };
    let mut addresses: Vec<String> = lines.filter(is_usable).take(MASTERS_MAX).map(str::to_owned).collect();
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_begins_with_an_unconfigured_master_and_then_follows() {
        let dir = tempfile::tempdir().unwrap();
        let file = KnownMasters::in_data(dir.path());
        let [a, b] = ["a:1", "b:1"].map(|master| vec![master.to_owned()]);
        for (current, stored) in [(&a, &vec![]), (&b, &b), (&vec![], &b), (&a, &a)] {
            file.update(&FsDisk, &a, current).unwrap();
            assert_eq!(file.read(&FsDisk), *stored);
        }
    }

    #[test]
    fn installed_client_adds_the_daemons_lists_and_skips_damage() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, bytes: &[u8]| std::fs::write(dir.path().join(name), bytes).unwrap();
        write("chunkserver.toml", format!("data = '{}'\nname = 'x'", dir.path().display()).as_bytes());
        write("known-masters", b"c:1\nb:1\n");
        write("mount.masters", b"\xff\0\nb:1\n\n0.0.0.0:1\ncut");
        let mut masters = vec!["z:1".to_owned(), "c:1".to_owned()];
        assert!(extend(&mut masters, of_host(&dir.path().join("mount.toml"))));
        assert_eq!(masters, ["z:1", "c:1", "b:1"]);
        assert!(of_host(&dir.path().join("other.toml")).is_empty());
    }
}
