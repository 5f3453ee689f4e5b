//! The network topology: an administrator's map from addresses to locations, for servers and clients that do not report
//! their own.
//!
//! A line is `ADDRESSES PATH`, as in MooseFS's `mfstopology.cfg`; what follows `#` is a comment:
//!
//! ```text
//! ADDRESSES  *  |  address  |  address/bits  |  address/netmask  |  address-address
//! PATH       rack  |  region|rack  |  region|rack|…       what follows the region is the rack
//! ```
//!
//! If several lines match an address, the last one wins.

// Addresses without sockets.
use core::net::IpAddr;
use std::fmt;

use crate::network::Addresses;

/// Maximum lines in a topology, excluding comments. Even with the longest addresses and paths, they fit in one log
/// entry.
pub const SITES_MAX: usize = 1024;
/// Maximum length of a path in bytes.
pub const PATH_MAX: usize = 100;

/// Separates the components of a path.
const SEPARATOR: char = '|';

/// A map from addresses to locations.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Topology(Vec<(Addresses, Site)>);

/// A place in the network.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Site {
    /// Its region; empty if it has none.
    pub region: String,
    /// Its rack within the region.
    pub rack: String,
}

/// A topology parse error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct TopologyError {
    /// Counted from 1.
    pub line: usize,
    /// The problem, and the expected input.
    pub problem: String,
}

impl Topology {
    /// Reads a file.
    ///
    /// # Errors
    ///
    /// [`TopologyError`] with the first line that cannot be read.
    pub fn parse(text: &str) -> Result<Self, TopologyError> {
        let mut sites = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let wrong = |problem: String| TopologyError { line: number, problem };
            let mut words = words(line.split('#').next().unwrap_or_default()).into_iter();
            let Some(addresses) = words.next() else { continue };
            let addresses = Addresses::parse(&addresses).map_err(wrong)?;
            let path = words.next().ok_or_else(|| wrong("missing location after the addresses".into()))?;
            let site = Site::parse(&path).map_err(wrong)?;
            if let Some(more) = words.next() {
                return Err(wrong(format!("{more:?} follows the location, which must not contain spaces")));
            }
            if sites.len() == SITES_MAX {
                return Err(wrong(format!("more than {SITES_MAX} locations")));
            }
            sites.push((addresses, site));
        }
        Ok(Self(sites))
    }

    /// Returns the location of an address, or `None` if no line matches.
    #[must_use]
    pub fn site(&self, address: IpAddr) -> Option<&Site> {
        let address = address.to_canonical();
        self.0.iter().rev().find(|(addresses, _)| addresses.has(address)).map(|(_, site)| site)
    }

    /// How many lines it has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the topology has no lines.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Splits a line into its addresses, its path and anything after them. Spaces around the `-` of a range, the `/` of a
/// network and the `|` of a path are dropped.
fn words(line: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    let mut rest = line.split_whitespace().peekable();
    while let Some(word) = rest.next() {
        let continues = match words.as_slice() {
            // A rack's name may start with `-` or `/`, so such a word continues the addresses only if another word
            // follows.
            [addresses] => {
                addresses.ends_with(['-', '/']) || word.starts_with(['-', '/']) && rest.peek().is_some()
            }
            [_, path] => path.ends_with(SEPARATOR) || word.starts_with(SEPARATOR),
            _ => false,
        };
        match words.last_mut() {
            Some(last) if continues => last.push_str(word),
            _ => words.push(word.to_owned()),
        }
    }
    words
}

/// The canonical form, used for storage and display.
impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(addresses, site)| writeln!(f, "{addresses} {site}"))
    }
}

impl Site {
    fn parse(path: &str) -> Result<Self, String> {
        if path.len() > PATH_MAX {
            return Err(format!("a location has at most {PATH_MAX} bytes"));
        }
        if path.split(SEPARATOR).any(str::is_empty) || path.contains(char::is_control) {
            return Err(format!(
                "{path:?} is not a valid location: use a rack, or a region and a rack as region|rack"
            ));
        }
        let (region, rack) = path.split_once(SEPARATOR).unwrap_or(("", path));
        Ok(Self { region: region.into(), rack: rack.into() })
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { region, rack } = self;
        if region.is_empty() { f.write_str(rack) } else { write!(f, "{region}{SEPARATOR}{rack}") }
    }
}

#[cfg(test)]
mod tests {
    use core::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;
    use crate::network::width;

    fn site(topology: &Topology, address: &str) -> String {
        topology.site(address.parse().unwrap()).map_or_else(|| "nowhere".into(), ToString::to_string)
    }

    #[test]
    fn moosefs_file_parses_and_last_match_wins() {
        let text = "# our racks\n\n* 1\n10.0.0.0/8\tnorth|r1\n10.1.0.0/255.255.0.0  north|r2|left # new\n\
                    10.1.2.3 south|r9\n10.2.0.5-10.2.0.9 r7\nfd00::/16 north|r6\n";
        let topology = Topology::parse(text).unwrap();
        for (address, expected) in [
            ("10.9.9.9", "north|r1"),
            ("10.1.0.0", "north|r2|left"),
            ("::ffff:10.1.255.255", "north|r2|left"),
            ("10.1.2.3", "south|r9"),
            ("10.2.0.4", "north|r1"),
            ("10.2.0.9", "r7"),
            ("192.168.0.1", "1"),
            ("fd00:1::1", "north|r6"),
            ("fe80::1", "1"),
        ] {
            assert_eq!(site(&topology, address), expected, "{address}");
        }
        let left = topology.site("10.1.0.7".parse().unwrap()).unwrap();
        assert_eq!((left.region.as_str(), left.rack.as_str()), ("north", "r2|left"));
        let shown = "* 1\n10.0.0.0/8 north|r1\n10.1.0.0/16 north|r2|left\n10.1.2.3 south|r9\n10.2.0.5-10.2.0.9 r7\nfd00::/16 north|r6\n";
        assert_eq!(topology.to_string(), shown);
        assert_eq!(site(&Topology::default(), "10.0.0.1"), "nowhere");
    }

    #[test]
    fn spaces_around_separators_are_dropped() {
        let text = "10.0.0.1 - 10.0.0.9\tr2\n10.1.0.0 /16 north | r1\n10.2.0.1- 10.2.0.3 r3\n10.3.0.1 -x\n";
        let shown = "10.0.0.1-10.0.0.9 r2\n10.1.0.0/16 north|r1\n10.2.0.1-10.2.0.3 r3\n10.3.0.1 -x\n";
        assert_eq!(Topology::parse(text).unwrap().to_string(), shown);
    }

    #[test]
    fn parse_error_names_line_and_problem() {
        for (line, expected) in [
            ("10.0.0.0/8", "missing location"),
            ("10.0.0.0/33 a", "0 to 32 bits"),
            ("10.0.0.0/+8 a", "0 to 32 bits"),
            ("10.0.0.0/255.0.255.0 a", "0 to 32 bits"),
            ("fd00::/255.0.0.0 a", "0 to 128 bits"),
            ("10.0.0.300 a", "\"10.0.0.300\" is not a valid address"),
            ("host a", "\"host\" is not a valid address"),
            ("10.0.0.9-10.0.0.1 a", "the first address must precede"),
            ("10.0.0.9-fd00::1 a", "the first address must precede"),
            ("10.0.0.1 a||b", "is not a valid location"),
            ("10.0.0.1 a b", "\"b\" follows the location"),
        ] {
            let error = Topology::parse(&format!("* x\n\n{line}\n")).unwrap_err();
            assert_eq!(error.line, 3, "{line}");
            assert!(error.to_string().contains(expected), "{line}: {error}");
        }
        let many = "* x\n".repeat(SITES_MAX);
        assert_eq!(Topology::parse(&many).unwrap().len(), SITES_MAX);
        assert_eq!(Topology::parse(&(many + "* x")).unwrap_err().line, SITES_MAX + 1);
    }

    fn addresses() -> impl Strategy<Value = String> {
        let one = prop_oneof![
            any::<u32>().prop_map(|bits| IpAddr::from(Ipv4Addr::from_bits(bits & 0xff00_00ff))),
            any::<u128>().prop_map(|bits| IpAddr::from(Ipv6Addr::from_bits(bits))),
        ];
        (one, any::<u32>(), 0..3).prop_map(|(address, more, form)| match (form, address) {
            (0, _) => format!("{address}"),
            (1, IpAddr::V4(first)) => {
                format!("{first}-{}", Ipv4Addr::from_bits(first.to_bits().saturating_add(more % 999)))
            }
            _ => format!("{address}/{}", more % (width(address) + 1)),
        })
    }

    proptest! {
        #[test]
        fn display_round_trips(
            lines in prop::collection::vec((addresses(), "[a-z]{1,3}(\\|[a-z]{1,3}){0,2}"), 0..8),
            queries in prop::collection::vec(any::<u32>(), 1..20),
        ) {
            let text: String = lines.iter().map(|(addresses, path)| format!("{addresses}  {path}\n")).collect();
            let topology = Topology::parse(&text).unwrap();
            let shown = topology.to_string();
            prop_assert_eq!(&Topology::parse(&shown).unwrap(), &topology);
            for bits in queries {
                let address = IpAddr::from(Ipv4Addr::from_bits(bits & 0xff00_00ff));
                // Reference model: the last line that matches the address on its own.
                let last = text.lines().rev().find_map(|line| Topology::parse(line).unwrap().site(address).cloned());
                prop_assert_eq!(topology.site(address).cloned(), last);
            }
        }

        #[test]
        fn parser_never_panics(text in "[0-9a-f.:/*|# \\n-]{0,60}") {
            if let Ok(topology) = Topology::parse(&text) {
                prop_assert_eq!(Topology::parse(&topology.to_string()).unwrap(), topology);
            }
        }
    }
}
