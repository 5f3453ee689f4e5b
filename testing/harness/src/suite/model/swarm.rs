//! What a seed enables, and which pairs of those things have run together.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Result, bail};

use crate::random::Random;

/// A call, a feature or a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Element {
    // Ways to the cluster, beside two mounts.
    Library,
    S3,
    Users,
    /// Files stay open between the steps.
    Holding,
    /// Some writers close without a sync.
    Closing,
    // The calls. Every seed creates and reads files.
    Inline,
    Packed,
    Large,
    Overwrite,
    Append,
    Follow,
    /// A fast writer crosses into another chunk, beside flushes and a follower.
    Stream,
    Truncate,
    Holes,
    Mapping,
    Locks,
    Links,
    Remove,
    Cp,
    Listing,
    // The features.
    Encoding,
    Snapshots,
    Clones,
    Quota,
    Trash,
    Mirror,
    Drain,
    Balance,
    Upgrade,
    /// The clients have a rate limit for some steps.
    Limits,
    // The faults.
    Killed,
    Frozen,
    Full,
    KilledMount,
    SlowMount,
    /// Several chunkservers are away for longer than `repair_delay`.
    Outage,
    /// All disks are full of files in the trash.
    FullTrash,
    /// Chunkservers die, and others adopt their disks.
    Adoption,
    /// The run ends with the loss of all masters.
    Restore,
    /// The run ends with the loss of disks and mounts.
    Loss,
    // The network.
    /// Each server and each of the two mounts has a host of its own.
    Hosts,
    /// The configurations have host names instead of addresses.
    Names,
    Ipv6,
    StorageNetwork,
    /// The second mount reaches the servers only at their `other_addresses`.
    Nat,
    // Its faults.
    SlowLink,
    PacketLoss,
    SmallPackets,
    Firewall,
    DeadNameServer,
    NewAddress,
    StorageFailure,
    /// A chunkserver crashes while its requests wait in a queue of the storage network.
    Congestion,
    // The hosts among which each of those faults chooses.
    AtLeader,
    AtFollower,
    AtServer,
    AtMount,
}

use Element as E;

/// Each element, with the percentage of seeds that enable it and its weight among the steps. New ones go to the end,
/// so that a seed keeps its elements.
const ELEMENTS: [(Element, u64, usize); 57] = [
    (E::Library, 50, 0),
    (E::S3, 50, 3),
    (E::Users, 40, 2),
    (E::Holding, 75, 1),
    (E::Closing, 50, 0),
    (E::Inline, 50, 1),
    (E::Packed, 50, 1),
    (E::Large, 80, 2),
    (E::Overwrite, 70, 4),
    (E::Append, 70, 5),
    (E::Follow, 40, 2),
    (E::Truncate, 60, 2),
    (E::Holes, 40, 2),
    (E::Mapping, 50, 3),
    (E::Locks, 40, 2),
    (E::Links, 50, 2),
    (E::Remove, 70, 2),
    (E::Cp, 60, 3),
    (E::Listing, 40, 4),
    (E::Encoding, 50, 1),
    (E::Snapshots, 60, 3),
    (E::Clones, 50, 2),
    (E::Quota, 30, 1),
    (E::Trash, 30, 1),
    (E::Mirror, 15, 1),
    (E::Drain, 30, 1),
    (E::Balance, 30, 1),
    (E::Upgrade, 30, 1),
    (E::Killed, 35, 0),
    (E::Frozen, 30, 0),
    (E::Full, 25, 0),
    (E::KilledMount, 30, 1),
    (E::SlowMount, 35, 0),
    (E::Restore, 50, 0),
    (E::Loss, 40, 0),
    (E::Outage, 35, 0),
    (E::FullTrash, 25, 0),
    (E::Adoption, 30, 0),
    (E::Names, 60, 0),
    (E::Ipv6, 40, 0),
    (E::Hosts, 45, 0),
    (E::StorageNetwork, 50, 0),
    (E::Nat, 35, 0),
    (E::SlowLink, 35, 0),
    (E::PacketLoss, 35, 0),
    (E::SmallPackets, 45, 0),
    (E::Firewall, 60, 0),
    (E::DeadNameServer, 50, 0),
    (E::NewAddress, 50, 0),
    (E::StorageFailure, 60, 0),
    (E::AtLeader, 80, 0),
    (E::AtFollower, 35, 0),
    (E::AtServer, 60, 0),
    (E::AtMount, 60, 0),
    (E::Congestion, 50, 0),
    (E::Limits, 35, 1),
    (E::Stream, 50, 1),
];
/// A cluster with regions has no gateway, no disks or hosts of its own, and only two servers for a cell.
const NOT_WITH_MIRROR: [Element; 13] = [
    E::Library,
    E::S3,
    E::Encoding,
    E::Drain,
    E::Balance,
    E::Full,
    E::Restore,
    E::Loss,
    E::SlowMount,
    E::Outage,
    E::FullTrash,
    E::Adoption,
    E::Hosts,
];
/// The loss of disks ends the run, and needs the original servers.
const NOT_WITH_LOSS: [Element; 2] = [E::Restore, E::Adoption];

/// The elements that the caller has switched on or off for all seeds.
#[derive(Default)]
pub(super) struct Forced {
    on: BTreeSet<Element>,
    off: BTreeSet<Element>,
}

impl Forced {
    /// Parses names such as `outage` and `no-restore`, in any case.
    pub(super) fn parse(words: &[String]) -> Result<Self> {
        let all = ELEMENTS.map(|(element, ..)| element);
        let mut forced = Self::default();
        for word in words {
            let (set, name) = match word.strip_prefix("no-") {
                Some(name) => (&mut forced.off, name),
                None => (&mut forced.on, word.as_str()),
            };
            let Some(element) = all.iter().find(|element| format!("{element:?}").eq_ignore_ascii_case(name))
            else {
                bail!("{word} is no element: choose among {all:?}, or put no- before one");
            };
            set.insert(*element);
        }
        for element in forced.on.clone() {
            forced.on.extend(prerequisites(element));
        }
        if let Some(element) = forced.on.intersection(&forced.off).next() {
            bail!("{element:?} is switched off, but is also asked for or needed");
        }
        for element in &forced.on {
            if let Some(other) = forced.on.iter().find(|other| conflict(*element, **other)) {
                bail!("no seed can have both {element:?} and {other:?}");
            }
        }
        Ok(forced)
    }

    /// Switches off an element that this machine cannot have, with all that need it.
    pub(super) fn forbid(&mut self, element: Element) {
        self.on.remove(&element);
        self.off.insert(element);
    }
}

/// Returns the elements without which this one means nothing.
fn prerequisites(element: Element) -> &'static [Element] {
    match element {
        E::DeadNameServer | E::NewAddress => &[E::Hosts, E::Names],
        E::StorageFailure | E::Congestion => &[E::Hosts, E::StorageNetwork],
        E::Names | E::Ipv6 | E::StorageNetwork | E::Nat => &[E::Hosts],
        E::SlowLink | E::PacketLoss | E::SmallPackets | E::Firewall => &[E::Hosts],
        E::AtLeader | E::AtFollower | E::AtServer | E::AtMount => &[E::Hosts],
        _ => &[],
    }
}

/// Whether two elements exclude each other.
fn conflict(one: Element, other: Element) -> bool {
    match (one, other) {
        (E::Mirror, element) | (element, E::Mirror) => NOT_WITH_MIRROR.contains(&element),
        (E::Loss, element) | (element, E::Loss) => NOT_WITH_LOSS.contains(&element),
        _ => false,
    }
}

#[derive(Clone, Debug)]
pub(super) struct Swarm {
    pub(super) seed: u64,
    enabled: BTreeSet<Element>,
}

impl Swarm {
    pub(super) fn draw(seed: u64, forced: &Forced) -> Self {
        let mut random = Random::seeded(seed);
        let drawn = ELEMENTS.iter().filter(|(_, percent, _)| random.below(100) < *percent);
        let mut enabled: BTreeSet<Element> = drawn.map(|(element, ..)| *element).collect();
        enabled.retain(|element| !forced.off.contains(element));
        enabled.retain(|element| !forced.on.iter().any(|other| conflict(*element, *other)));
        enabled.extend(&forced.on);
        if enabled.contains(&E::Mirror) {
            enabled.retain(|element| !NOT_WITH_MIRROR.contains(element));
        }
        let candidates = enabled.clone();
        enabled.retain(|element| prerequisites(*element).iter().all(|needed| candidates.contains(needed)));
        if NOT_WITH_LOSS.iter().any(|element| enabled.contains(element)) {
            enabled.remove(&E::Loss);
        }
        if !crate::suite::surviving_mount::can_resend() {
            enabled.retain(|element| ![E::Upgrade, E::KilledMount].contains(element));
        }
        if ![E::Inline, E::Packed].iter().any(|size| enabled.contains(size)) {
            enabled.insert(E::Large);
        }
        Self { seed, enabled }
    }

    pub(super) fn has(&self, element: Element) -> bool {
        self.enabled.contains(&element)
    }

    /// Returns the enabled steps, each as often as its weight says.
    pub(super) fn steps(&self) -> Vec<Element> {
        let enabled = ELEMENTS.iter().filter(|(element, ..)| self.has(*element));
        enabled.flat_map(|(element, _, weight)| std::iter::repeat_n(*element, *weight)).collect()
    }
}

impl fmt::Display for Swarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.enabled.iter().map(|element| format!("{element:?}")).collect::<Vec<_>>().join(" "))
    }
}

/// The pairs of elements that have taken effect in one run.
#[derive(Default)]
pub(super) struct Coverage(BTreeSet<(Element, Element)>);

fn pairs(elements: &BTreeSet<Element>) -> impl Iterator<Item = (Element, Element)> {
    elements.iter().flat_map(|one| elements.range(one..).skip(1).map(|other| (*one, *other)))
}

impl Coverage {
    pub(super) fn add(&mut self, exercised: &BTreeSet<Element>) {
        self.0.extend(pairs(exercised));
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: BTreeSet<Element> = ELEMENTS.iter().map(|(element, ..)| *element).collect();
        write!(f, "exercised {} of {} pairs", self.0.len(), pairs(&all).count())?;
        for one in &all {
            let missed: Vec<_> =
                pairs(&all).filter(|it| it.0 == *one && !self.0.contains(it)).map(|it| it.1).collect();
            if !missed.is_empty() {
                write!(f, "\n  not {one:?} with {missed:?}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_enable_every_element_and_omit_it() {
        for (element, ..) in ELEMENTS.into_iter().filter(|it| ![E::Upgrade, E::KilledMount].contains(&it.0)) {
            let count = (0..100).filter(|seed| Swarm::draw(*seed, &Forced::default()).has(element)).count();
            assert!((1..100).contains(&count), "{element:?}");
        }
    }

    #[test]
    fn fixed_seeds_have_each_ending_and_each_long_fault() {
        let swarms = super::super::FIXED_SEEDS.map(|seed| Swarm::draw(seed, &Forced::default()));
        for element in [E::Restore, E::Loss, E::Outage, E::Adoption, E::FullTrash] {
            assert!(swarms.iter().any(|swarm| swarm.has(element)), "{element:?}");
        }
        assert_eq!(swarms.map(|swarm| swarm.has(E::Hosts)), [false, false, false, true]);
    }

    #[test]
    fn forced_elements_displace_those_that_exclude_them() {
        let parse =
            |words: &[&str]| Forced::parse(&words.iter().map(ToString::to_string).collect::<Vec<_>>());
        let forced = parse(&["loss", "FullTrash", "no-s3"]).unwrap();
        for seed in 0..100 {
            let swarm = Swarm::draw(seed, &forced);
            assert!(swarm.has(E::Loss) && swarm.has(E::FullTrash), "{swarm}");
            assert!(
                ![E::S3, E::Mirror, E::Restore, E::Adoption].iter().any(|other| swarm.has(*other)),
                "{swarm}"
            );
        }
        assert!(parse(&["mirror", "outage"]).is_err());
        assert!(parse(&["outages"]).is_err());
    }

    #[test]
    fn fault_of_the_network_has_its_prerequisites_or_is_omitted() {
        let mut forced = Forced::parse(&["newaddress".into()]).unwrap();
        for seed in 0..100 {
            let swarm = Swarm::draw(seed, &forced);
            assert!(swarm.has(E::NewAddress) && swarm.has(E::Names) && swarm.has(E::Hosts), "{swarm}");
        }
        forced.forbid(E::Names);
        assert!((0..100).all(|seed| !Swarm::draw(seed, &forced).has(E::NewAddress)));
        assert!(Forced::parse(&["newaddress".into(), "no-names".into()]).is_err());
        assert!(Forced::parse(&["firewall".into(), "mirror".into()]).is_err());
    }
}
