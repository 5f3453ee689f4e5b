//! Where a daemon is: the addresses that it announces, and the one on which it listens.

use anyhow::Context as _;
use mooseng_types::address::Address;

use super::address;

/// The addresses of a daemon after the first. One with port 0 has the port of the first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FurtherAddresses {
    pub(crate) storage: Option<Address>,
    pub(crate) others: Vec<Address>,
}

/// Where a daemon is.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    /// The number of a master; it means nothing for other daemons.
    pub(crate) id: u64,
    pub(crate) listen: Address,
    pub(crate) announced: Address,
    pub(crate) further: FurtherAddresses,
}

impl FurtherAddresses {
    fn iter(&self) -> impl Iterator<Item = &Address> {
        self.storage.iter().chain(&self.others)
    }

    /// Returns the keys of a configuration file, each with its value unless it is to be absent.
    pub(super) fn keys(&self) -> [(&'static str, Option<toml::Value>); 2] {
        let storage = self.storage.as_ref().map(|storage| written(storage).into());
        let others: Vec<String> = self.others.iter().map(written).collect();
        let others = if others.is_empty() { None } else { Some(others.into()) };
        [("storage_address", storage), ("other_addresses", others)]
    }
}

/// Returns an address as a configuration has it. Port 0 is left out, so that the address keeps using the daemon's
/// port when that changes.
pub(crate) fn written(address: &Address) -> String {
    if address.port() == 0 { address.host().to_owned() } else { address.to_string() }
}

impl Location {
    /// Returns the location of a new daemon.
    pub(crate) fn new(announced: Address, further: FurtherAddresses) -> anyhow::Result<Self> {
        let listen = listen_address(&announced, &further, None, address::may_be_ipv6)?;
        Ok(Self { id: 0, listen, announced, further })
    }

    /// Returns the location with other addresses.
    pub(crate) fn moved_to(&self, announced: Address, further: FurtherAddresses) -> anyhow::Result<Self> {
        // The daemon may listen on another port than it announces. That stays so unless the announced port changes.
        let port =
            if announced.port() == self.announced.port() { self.listen.port() } else { announced.port() };
        let listen = listen_address(&announced, &further, Some(&self.listen), address::may_be_ipv6)?;
        Ok(Self { id: self.id, listen: listen.with_port(port), announced, further })
    }

    /// Returns the location of another chunkserver in the same process. Its ports are higher by `port_offset`, and it has only
    /// the first address.
    pub(crate) fn with_port_offset(&self, port_offset: u16) -> anyhow::Result<Self> {
        let shifted = |address: &Address| {
            let port = address.port().checked_add(port_offset);
            let too_high = || {
                format!(
                    "a further server needs port {} plus {port_offset}: choose a lower --port",
                    address.port()
                )
            };
            port.map(|port| address.with_port(port)).with_context(too_high)
        };
        let listen = shifted(&self.listen)?;
        let announced = shifted(&self.announced)?;
        Ok(Self { id: 0, listen, announced, further: FurtherAddresses::default() })
    }

    /// Fails if the daemon could not listen.
    pub(crate) fn check_listen(&self) -> std::io::Result<()> {
        mooseng_env::listener::bind_host(&self.listen.to_string()).map(drop)
    }

    /// Fails unless the first address belongs to this machine. A name may lead here through a proxy or NAT.
    pub(crate) fn check_first_address(&self) -> anyhow::Result<()> {
        if self.announced.ip().is_some() {
            return address::check_own(&self.announced);
        }
        let name = self.announced.host();
        mooseng_env::host::resolve(&self.announced.to_string())
            .map(drop)
            .with_context(|| format!("look up {name}"))
    }

    /// Fails unless the storage address is a further address of this machine that other machines can reach.
    pub(crate) fn check_storage_address(&self) -> anyhow::Result<()> {
        let Some(storage) = &self.further.storage else { return Ok(()) };
        let host = storage.host();
        anyhow::ensure!(
            host != self.announced.host(),
            "the storage address {host} is also the first address: give the first one in the clients' network"
        );
        anyhow::ensure!(
            !storage.is_loopback() || self.announced.is_loopback(),
            "no other machine can reach the storage address {host}"
        );
        address::check_own(storage).context("the storage address")
    }
}

/// A daemon listens on all addresses if it has several, if it did so before, or if it has a name, which may resolve to a
/// loopback address on its own machine.
fn listen_address(
    announced: &Address,
    further: &FurtherAddresses,
    before: Option<&Address>,
    may_be_ipv6: impl Fn(&Address) -> bool,
) -> anyhow::Result<Address> {
    let wildcard_before = before.filter(|listen| listen.is_wildcard());
    if announced.ip().is_some() && further.iter().next().is_none() && wildcard_before.is_none() {
        return Ok(announced.clone());
    }
    let needs_ipv6 = further.iter().chain([announced]).chain(wildcard_before).any(may_be_ipv6);
    Ok(Address::parse(if needs_ipv6 { "::" } else { "0.0.0.0" }, announced.port())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_listens_on_all_its_addresses() {
        let parse = |text: &str| Address::parse(text, 7).unwrap();
        let may_be_ipv6 = |address: &Address| address.host() == "six" || address.host().contains(':');
        for (announced, storage, before, listen) in [
            ("10.0.0.1", None, None, "10.0.0.1:7"),
            ("fd00::1", None, Some("10.0.0.1"), "[fd00::1]:7"),
            ("four", None, None, "0.0.0.0:7"),
            ("six", None, Some("0.0.0.0"), "[::]:7"),
            ("10.0.0.1", Some("10.1.0.1"), None, "0.0.0.0:7"),
            ("10.0.0.1", Some("fd00::1"), Some("0.0.0.0"), "[::]:7"),
            ("10.0.0.1", None, Some("::"), "[::]:7"),
        ] {
            let further = FurtherAddresses { storage: storage.map(parse), others: Vec::new() };
            let chosen = listen_address(&parse(announced), &further, before.map(parse).as_ref(), may_be_ipv6);
            assert_eq!(chosen.unwrap().to_string(), listen, "{announced}");
        }
    }
}
