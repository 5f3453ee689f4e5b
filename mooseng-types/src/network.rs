//! Sets of IP addresses, for the topology and for exports.

// Addresses without sockets.
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::fmt;
use std::str::FromStr;

/// A network in CIDR notation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Network {
    address: IpAddr,
    bits: u32,
}

impl Network {
    /// Whether this address is in the network. An IPv4-mapped address counts as IPv4.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        self.addresses().has(address.to_canonical())
    }

    /// Returns its addresses.
    #[must_use]
    pub fn addresses(self) -> Addresses {
        let (first, last) = span(self.address, self.bits);
        Addresses::Range(first, last)
    }
}

/// Reads anything that [`Addresses::parse`] does, if it is one network.
impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match Addresses::parse(text)?.networks().as_deref() {
            Some(&[network]) => Ok(network),
            _ => Err(format!("{text:?} is not a network: use an address and a prefix length, as 10.0.0.0/8")),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.bits)
    }
}

/// An address range of one family, or all addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Addresses {
    /// Every address.
    All,
    /// An inclusive range.
    Range(IpAddr, IpAddr),
}

impl Addresses {
    /// Reads `*`, `address`, `address/bits`, `address/netmask` or `address-address`.
    ///
    /// # Errors
    ///
    /// A message that names the invalid part.
    pub fn parse(word: &str) -> Result<Self, String> {
        let address = |text: &str| {
            let parsed: Result<IpAddr, _> = text.parse();
            parsed.map_err(|_| format!("{text:?} is not a valid address"))
        };
        if word == "*" {
            return Ok(Self::All);
        }
        if let Some((first, last)) = word.split_once('-') {
            let first = address(first)?;
            let last = address(last)?;
            if first.is_ipv4() != last.is_ipv4() || first > last {
                return Err(format!(
                    "{word}: the first address must precede the last, and both must be of one family"
                ));
            }
            return Ok(Self::Range(first, last));
        }
        let Some((network, mask)) = word.split_once('/') else {
            let one = address(word)?;
            return Ok(Self::Range(one, one));
        };
        let network = address(network)?;
        let width = width(network);
        let bits = match mask.parse() {
            Ok(bits) if mask.bytes().all(|digit| digit.is_ascii_digit()) => Some(bits),
            _ if network.is_ipv4() => netmask(mask),
            _ => None,
        };
        let bits = bits.filter(|bits| *bits <= width).ok_or_else(|| {
            format!(
                "{mask:?} is not a valid prefix length: use 0 to {width} bits, or a netmask as 255.255.0.0"
            )
        })?;
        let (first, last) = span(network, bits);
        Ok(Self::Range(first, last))
    }

    /// Whether the two have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        match (self, other) {
            (Self::Range(first, _), Self::Range(other_first, _)) => self.has(other_first) || other.has(first),
            _ => true,
        }
    }

    /// Whether all of `other` is part of this.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        match other {
            Self::All => self == Self::All,
            Self::Range(first, last) => self.has(first) && self.has(last),
        }
    }

    /// Returns the fewest networks that hold exactly these addresses, or `None` for all addresses.
    #[must_use]
    pub fn networks(self) -> Option<Vec<Network>> {
        let Self::Range(mut next, last) = self else { return None };
        let mut networks = Vec::new();
        loop {
            // Each step takes the largest network that begins at `next` and does not reach beyond `last`.
            let fits = |bits: &u32| matches!(span(next, *bits), (first, end) if first == next && end <= last);
            let bits = (0..width(next)).find(fits).unwrap_or(width(next));
            networks.push(Network { address: next, bits });
            let (_, network_end) = span(next, bits);
            next = match network_end {
                end if end >= last => return Some(networks),
                IpAddr::V4(end) => Ipv4Addr::from_bits(end.to_bits() + 1).into(),
                IpAddr::V6(end) => Ipv6Addr::from_bits(end.to_bits() + 1).into(),
            };
        }
    }

    /// Whether this address is one of them.
    #[must_use]
    pub fn has(self, address: IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::Range(first, last) => {
                first.is_ipv4() == address.is_ipv4() && first <= address && address <= last
            }
        }
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Range(first, last) = *self else { return f.write_str("*") };
        if first == last {
            return write!(f, "{first}");
        }
        match (0..width(first)).find(|bits| span(first, *bits) == (first, last)) {
            Some(bits) => write!(f, "{first}/{bits}"),
            None => write!(f, "{first}-{last}"),
        }
    }
}

/// Bits of an address.
pub(crate) fn width(address: IpAddr) -> u32 {
    if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS }
}

/// The first and the last address of the network that has this one.
fn span(address: IpAddr, bits: u32) -> (IpAddr, IpAddr) {
    match address {
        IpAddr::V4(address) => {
            let host = u32::MAX.checked_shr(bits).unwrap_or(0);
            let address = address.to_bits();
            (Ipv4Addr::from_bits(address & !host).into(), Ipv4Addr::from_bits(address | host).into())
        }
        IpAddr::V6(address) => {
            let host = u128::MAX.checked_shr(bits).unwrap_or(0);
            let address = address.to_bits();
            (Ipv6Addr::from_bits(address & !host).into(), Ipv6Addr::from_bits(address | host).into())
        }
    }
}

/// The bits of a netmask; `None` if it has a gap.
fn netmask(text: &str) -> Option<u32> {
    let mask = text.parse::<Ipv4Addr>().ok()?.to_bits();
    (mask.leading_ones() == mask.count_ones()).then_some(mask.count_ones())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn networks(text: &str) -> Vec<String> {
        Addresses::parse(text).unwrap().networks().unwrap().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn ranges_become_the_fewest_networks() {
        assert_eq!(networks("10.0.0.5-10.0.0.9"), ["10.0.0.5/32", "10.0.0.6/31", "10.0.0.8/31"]);
        assert_eq!(networks("0.0.0.0-255.255.255.255"), ["0.0.0.0/0"]);
        assert_eq!(networks("10.1.2.3/255.255.0.0"), ["10.1.0.0/16"]);
        assert_eq!(networks("::1-ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffe").len(), 254);
        assert!("10.0.0.5-10.0.0.9".parse::<Network>().is_err() && "*".parse::<Network>().is_err());
        assert!("10.0.0.0/8".parse::<Network>().unwrap().contains("::ffff:10.1.1.1".parse().unwrap()));
    }

    proptest! {
        #[test]
        fn networks_hold_exactly_the_range(a: u32, b: u32, other: u32) {
            let address = |bits| IpAddr::from(Ipv4Addr::from_bits(bits));
            let range = Addresses::Range(address(a.min(b)), address(a.max(b)));
            let networks = range.networks().unwrap();
            for probe in [a, b, other].into_iter().flat_map(|edge| [edge.wrapping_sub(1), edge, edge.wrapping_add(1)]) {
                let count = networks.iter().filter(|network| network.contains(address(probe))).count();
                prop_assert_eq!(count, usize::from(range.has(address(probe))));
            }
        }
    }
}
