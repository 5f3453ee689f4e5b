//! The options that give a host's master and chunkserver further addresses.

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_protocol::principal::Role;
use mooseng_types::address::{Address, OTHER_ADDRESSES_MAX};

use super::usage;
use crate::machine::address;
use crate::machine::location::FurtherAddresses;

#[derive(Debug, Args)]
pub(crate) struct FurtherArgs {
    /// This machine's address in the storage network, which servers prefer among themselves
    #[arg(long, value_name = "HOST", value_parser = storage_address)]
    pub(crate) storage_address: Option<Address>,
    /// Address for clients that cannot reach the first, as behind NAT; repeat it for each. With both daemons, the
    /// chunkserver takes the next port, unless master=HOST:PORT and chunkserver=HOST:PORT give each its own
    #[arg(long, value_name = "HOST[:PORT]", value_parser = OtherAddress::parse)]
    pub(crate) other_address: Vec<OtherAddress>,
}

/// A value of `--other-address`.
#[derive(Clone, Debug)]
pub(crate) struct OtherAddress {
    /// The only daemon that has it; `None` for both.
    role: Option<Role>,
    address: Address,
}

fn storage_address(text: &str) -> anyhow::Result<Address> {
    // Port 0 stands for an address without a port.
    let address = Address::parse(text, 0)?;
    ensure!(address.port() == 0, "leave out the port: a daemon has the same one in both networks");
    Ok(address)
}

impl OtherAddress {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let Some((name, address)) = text.split_once('=') else {
            return Ok(Self { role: None, address: Address::parse(text, 0)? });
        };
        let role = match name.trim().to_ascii_lowercase().as_str() {
            "master" => Role::Master,
            "chunkserver" => Role::Chunkserver,
            _ => bail!("write HOST[:PORT], master=HOST[:PORT] or chunkserver=HOST[:PORT]"),
        };
        Ok(Self { role: Some(role), address: Address::parse(address, 0)? })
    }
}

/// Checks an address that is to be announced. `option` names it in the error.
pub(crate) fn check_announced(option: &str, address: &Address) -> anyhow::Result<()> {
    address::check_announced(address).map_err(|error| usage(&format!("{option} {error}")))
}

impl FurtherArgs {
    pub(crate) fn is_empty(&self) -> bool {
        self.storage_address.is_none() && self.other_address.is_empty()
    }

    /// Checks the options for a host with these daemons.
    pub(crate) fn check(&self, daemons: &[Role]) -> anyhow::Result<()> {
        if daemons.is_empty() && !self.is_empty() {
            return Err(usage("--storage-address and --other-address need a master or a chunkserver"));
        }
        if let Some(storage) = &self.storage_address {
            check_announced("--storage-address", storage)?;
        }
        for other in &self.other_address {
            check_announced("--other-address", &other.address)?;
            if let Some(role) = other.role.filter(|role| !daemons.contains(role)) {
                return Err(usage(&format!("--other-address: this machine runs no {role}")));
            }
        }
        Ok(())
    }

    /// Returns the addresses of one of the host's `daemons`.
    pub(crate) fn of(&self, role: Role, daemons: &[Role]) -> anyhow::Result<FurtherAddresses> {
        let takes_next_port = role == Role::Chunkserver && daemons.contains(&Role::Master);
        let mut others = Vec::new();
        for other in &self.other_address {
            let address = match (other.role, other.address.port()) {
                (Some(only), _) if only != role => continue,
                (None, port) if port > 0 && takes_next_port => {
                    let next = port
                        .checked_add(1)
                        .context("--other-address: no port follows for the chunkserver")?;
                    other.address.with_port(next)
                }
                _ => other.address.clone(),
            };
            if !others.contains(&address) {
                others.push(address);
            }
        }
        if others.len() > OTHER_ADDRESSES_MAX {
            return Err(usage(&format!("--other-address: give the {role} at most {OTHER_ADDRESSES_MAX}")));
        }
        Ok(FurtherAddresses { storage: self.storage_address.clone(), others })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::location::written;

    const BOTH: [Role; 2] = [Role::Master, Role::Chunkserver];

    fn args(others: &[&str]) -> FurtherArgs {
        let other_address = others.iter().map(|text| OtherAddress::parse(text).unwrap()).collect();
        FurtherArgs { storage_address: None, other_address }
    }

    #[test]
    fn each_daemon_gets_its_own_port() {
        let given = args(&["A", "b:7", " Master = c:1", "chunkserver=[FD00::1]:9", "[fd00::2]", "a"]);
        let of =
            |role, daemons| given.of(role, daemons).unwrap().others.iter().map(written).collect::<Vec<_>>();
        assert_eq!(of(Role::Master, &BOTH), ["a", "b:7", "c:1", "fd00::2"]);
        assert_eq!(of(Role::Chunkserver, &BOTH), ["a", "b:8", "[fd00::1]:9", "fd00::2"]);
        assert_eq!(of(Role::Chunkserver, &BOTH[1..])[1], "b:7");
    }

    #[test]
    fn unusable_addresses_are_refused() {
        for (other, daemons, cause) in [
            ("a", &[][..], "need a master"),
            ("master=a", &BOTH[1..], "runs no master"),
            ("*:7", &BOTH, "must name this machine"),
            ("fe80::1", &BOTH, "link-local"),
        ] {
            let error = args(&[other]).check(daemons).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        OtherAddress::parse("client=a").unwrap_err();
        args(&["a", "b", "c", "d", "e"]).of(Role::Master, &BOTH).unwrap_err();
        storage_address("a:7").unwrap_err();
        args(&["a:65535"]).of(Role::Chunkserver, &BOTH).unwrap_err();
    }
}
