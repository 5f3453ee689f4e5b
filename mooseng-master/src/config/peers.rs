//! The names and addresses of the masters in a configuration file.

use std::collections::BTreeSet;

use mooseng_env::config::{self, ConfigError};
use mooseng_types::address::MASTER_PORT;

use super::{ConfigFile, Peer, ensure};

const PEERS_MAX: usize = 16;

/// Completes and checks `name`, `listen`, `advertise` and `peers`. A second call changes nothing.
pub(super) fn normalize(file: &mut ConfigFile) -> Result<(), ConfigError> {
    let listen = config::address("listen", &mut file.listen, MASTER_PORT)?;
    if !file.advertise.is_empty() {
        config::advertise(&mut file.advertise, &listen)?;
    }
    if file.peers.is_empty() {
        let address = if file.advertise.is_empty() { &file.listen } else { &file.advertise };
        file.peers.push(Peer { id: file.id, name: file.name.clone(), address: address.clone() });
    }
    ensure(file.peers.len() <= PEERS_MAX, "peers", || format!("list {PEERS_MAX} masters at most"))?;
    let missing = || ConfigError::value("peers", format!("list this master, id {}", file.id));
    let own = file.peers.iter().position(|peer| peer.id == file.id).ok_or_else(missing)?;
    let is_alone = file.peers.len() == 1;
    for peer in &mut file.peers {
        let address = config::address("address in peers", &mut peer.address, MASTER_PORT)?;
        let is_connectable = !address.is_wildcard() && address.port() != 0;
        ensure(is_alone || is_connectable, "address in peers", || {
            format!("others cannot connect to {address}: give the address of master {}", peer.id)
        })?;
        if peer.name.is_empty() {
            peer.name = format!("master-{}", peer.id);
        }
    }
    let Peer { name, address, .. } = &file.peers[own];
    ensure(file.advertise.is_empty() || file.advertise == *address, "advertise", || {
        format!("peers lists this master at {address}: give the same address, or leave advertise out")
    })?;
    if file.name.is_empty() {
        file.name.clone_from(name);
    }
    file.peers.sort_by_key(|peer| peer.id);
    check_distinct(&file.peers)
}

fn check_distinct(peers: &[Peer]) -> Result<(), ConfigError> {
    let mut ids = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for Peer { id, address, .. } in peers {
        ensure((1..=u16::MAX.into()).contains(id), "id in peers", || "give 1 to 65535".into())?;
        ensure(ids.insert(id), "peers", || "two peers have the same id: give each a unique one".into())?;
        ensure(addresses.insert(address), "peers", || {
            format!("two peers have the address {address}: give each its own host or port")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(text: &str) -> Result<ConfigFile, ConfigError> {
        let mut file = ConfigFile::parse(text)?;
        normalize(&mut file)?;
        let mut again = file.clone();
        normalize(&mut again)?;
        assert_eq!(again, file);
        Ok(file)
    }

    #[test]
    fn names_and_ports_have_defaults() {
        let text = "id = 2\nlisten = '*'\npeers = [{ id = 2, address = 'B' }, { id = 1, name = 'x', address = '::1' }]";
        let file = normalized(text).unwrap();
        assert_eq!((file.name.as_str(), file.listen.as_str()), ("master-2", "0.0.0.0:9421"));
        let peers: Vec<_> =
            file.peers.iter().map(|peer| (peer.name.as_str(), peer.address.as_str())).collect();
        assert_eq!(peers, [("x", "[::1]:9421"), ("master-2", "b:9421")]);
        let alone = normalized("listen = ':7000'\nadvertise = 'moose'").unwrap();
        assert_eq!(alone.peers, [Peer { id: 1, name: "master-1".into(), address: "moose:7000".into() }]);
    }

    #[test]
    fn unusable_addresses_are_refused() {
        for (text, cause) in [
            ("advertise = '0.0.0.0'", "advertise: others cannot connect"),
            ("advertise = 'a'\npeers = [{ id = 1, address = 'b' }]", "lists this master at b:9421"),
            (
                "peers = [{ id = 1, address = 'a' }, { id = 2, address = 'A:9421' }]",
                "have the address a:9421",
            ),
            ("peers = [{ id = 1, address = 'a' }, { id = 1, address = 'b' }]", "the same id"),
            ("peers = [{ id = 1, address = 'a' }, { id = 0, address = 'b' }]", "1 to 65535"),
            ("peers = [{ id = 1, address = '*' }, { id = 2, address = 'b' }]", "address of master 1"),
        ] {
            let error = normalized(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
