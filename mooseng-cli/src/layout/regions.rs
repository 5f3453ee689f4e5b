//! The regions of a single-machine cluster. Region `N`, counted from 1, has the loopback address `127.0.N.1`.

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

const NAMES: [&str; 5] = ["east", "west", "north", "south", "central"];
const RTT_MS_DEFAULT: u32 = 100;

/// The values given on the command line.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RegionOptions {
    pub(crate) count: Option<u8>,
    pub(crate) rtt_ms: Option<u32>,
    pub(crate) tiebreaker: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Regions {
    pub(crate) names: Vec<String>,
    /// Whether the last region has no chunkservers.
    pub(crate) tiebreaker: bool,
    /// The round-trip time that the proxy adds between any two regions.
    pub(crate) rtt_ms: u32,
    pub(crate) proxy_port: u16,
}

impl Regions {
    /// `None` for a single site.
    pub(super) fn new(options: RegionOptions, proxy_port: u16) -> anyhow::Result<Option<Self>> {
        let Some(count) = options.count else {
            ensure!(options.rtt_ms.is_none(), "--rtt is the round trip between regions: add --regions 3");
            ensure!(!options.tiebreaker, "--tiebreaker needs regions: add --regions 3");
            return Ok(None);
        };
        ensure!(
            count != 2,
            "two regions cannot fail over automatically, because the loss of one takes the majority of the masters: use --regions 3, with --tiebreaker if only two should hold data"
        );
        let names = NAMES.get(..count.into()).filter(|names| names.len() > 2);
        let names = names.context("--regions must be 3 to 5; omit it for a single site")?;
        Ok(Some(Self {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            tiebreaker: options.tiebreaker,
            rtt_ms: options.rtt_ms.unwrap_or(RTT_MS_DEFAULT),
            proxy_port,
        }))
    }

    /// Checks that the loss of any region leaves a majority and a copy.
    pub(super) fn check(&self, masters: u64, chunkservers: u64) -> anyhow::Result<()> {
        let count = u64::from(self.count());
        ensure!(masters >= count, "{count} regions need a master each: raise --masters, or omit it");
        let holders = u64::from(self.data_count());
        ensure!(
            chunkservers >= holders,
            "{holders} regions hold data and need a chunkserver each: raise --chunkservers, or omit it"
        );
        Ok(())
    }

    pub(crate) fn count(&self) -> u8 {
        u8::try_from(self.names.len()).unwrap_or(u8::MAX)
    }

    /// The number of regions with chunkservers; they come first.
    pub(crate) fn data_count(&self) -> u8 {
        self.count().saturating_sub(self.tiebreaker.into())
    }

    pub(crate) fn name(&self, number: u8) -> &str {
        usize::from(number).checked_sub(1).and_then(|index| self.names.get(index)).map_or("", String::as_str)
    }

    /// Finds a region by its name, in any letter case.
    pub(crate) fn number(&self, name: &str) -> anyhow::Result<u8> {
        (1..=self.count())
            .find(|number| self.name(*number).eq_ignore_ascii_case(name.trim()))
            .with_context(|| format!("unknown region {name:?}; the regions are {}", self.names.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(count: u8) -> anyhow::Result<Option<Regions>> {
        Regions::new(RegionOptions { count: Some(count), ..RegionOptions::default() }, 1)
    }

    #[test]
    fn impossible_layouts_are_refused() {
        assert!(regions(2).unwrap_err().to_string().contains("majority"));
        assert!([0, 1, 6].into_iter().all(|count| regions(count).is_err()));
        let three = regions(3).unwrap().unwrap();
        assert!(three.check(3, 3).is_ok() && three.check(1, 6).is_err() && three.check(3, 2).is_err());
        assert!(Regions { tiebreaker: true, ..three }.check(3, 2).is_ok());
    }

    #[test]
    fn names_match_in_any_case() {
        let three = regions(3).unwrap().unwrap();
        assert_eq!((three.number("West").unwrap(), three.name(2)), (2, "west"));
        assert!(three.number("south").unwrap_err().to_string().contains("east, west, north"));
    }
}
