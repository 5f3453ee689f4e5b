//! The steps on a directory with many names: changes, listings that stay open, and a consumer's pages through S3.

use std::collections::BTreeSet;
use std::fs::{self, ReadDir};
use std::ops::Bound;

use anyhow::{Context as _, Result};
use rustix::fs::OFlags;

use super::access::{TOP, Via};
use super::run::{Run, Weather};
use super::state::CROWD;
use super::swarm::Element;
use crate::s3::elements;
use crate::suite::differential::PathCall;

/// The gateway caches the names of a directory with more than 2,000.
const NAMES: u64 = 2100;
const OPEN_MAX: usize = 3;

/// A listing that has been begun.
struct Unfinished {
    directory: String,
    entries: ReadDir,
    seen: BTreeSet<String>,
    /// The names that have existed since it began, and those that have existed at some time.
    lasting: BTreeSet<String>,
    possible: BTreeSet<String>,
    /// Its snapshot has been removed.
    is_gone: bool,
}

#[derive(Default)]
pub(super) struct Listings {
    open: Vec<Unfinished>,
    /// The last name that the consumer has got.
    consumed: String,
}

impl Listings {
    pub(super) fn note_removed_snapshot(&mut self, name: &str) {
        self.open
            .iter_mut()
            .for_each(|it| it.is_gone |= it.directory.starts_with(&format!(".snapshots/{name}/")));
    }
}

impl Run<'_> {
    pub(super) fn create_crowd(&mut self) -> Result<()> {
        let (directory, names) =
            (self.access.path(Via::Mount(0), CROWD), (0..NAMES).map(|number| format!("{number:04}")));
        fs::create_dir(&directory)?;
        names.clone().try_for_each(|name| fs::write(format!("{directory}/{name}"), ""))?;
        self.tree.crowds.insert(CROWD.into(), names.collect());
        self.unsynced[0] = true;
        self.sync_mounts()
    }

    pub(super) fn list(&mut self) -> Result<bool> {
        match self.random.below(4) {
            0 | 1 => (0..6).try_for_each(|_| {
                if self.sometimes(Element::S3, 40) { self.consume() } else { self.change_crowd() }
            })?,
            _ if self.listings.open.len() < OPEN_MAX => self.begin_listing()?,
            _ => {
                let listing = self.listings.open.remove(0);
                self.finish_listing(listing);
            }
        }
        Ok(true)
    }

    fn change_crowd(&mut self) -> Result<()> {
        let (via, name) =
            (self.via(), format!("{:04}{}", self.random.below(NAMES), self.pick(&["", "x", "x"])));
        let (path, crowd) = (format!("{CROWD}/{name}"), self.tree.crowds.get_mut(CROWD).context("no crowd")?);
        let existed = crowd.remove(&name) || !crowd.insert(name.clone());
        self.note(format_args!("{} {path} #crowd via {via:?}", if existed { "unlink" } else { "create" }));
        for listing in self.listings.open.iter_mut().filter(|it| it.directory == CROWD) {
            listing.lasting.remove(&name);
            listing.possible.insert(name.clone());
        }
        if existed {
            self.access.call(via, &path, PathCall::Unlink)?;
        } else {
            self.access.open(via, 0, (&path, 0), OFlags::RDWR | OFlags::CREATE)?.close()?;
        }
        self.publish_names(via, CROWD)
    }

    fn begin_listing(&mut self) -> Result<()> {
        let (via, directories) = (self.mount(), self.tree.crowds.keys().cloned().collect::<Vec<_>>());
        let directory = self.pick(&directories);
        self.note(format_args!("begin to list {directory} #crowd via {via:?}"));
        let (mut entries, names) =
            (fs::read_dir(self.access.path(via, &directory))?, &self.tree.crowds[&directory]);
        let seen = entries
            .next()
            .transpose()?
            .map(|it| it.file_name().to_string_lossy().into_owned())
            .into_iter()
            .collect();
        let (lasting, possible) = (names.clone(), names.clone());
        self.listings.open.push(Unfinished { directory, entries, seen, lasting, possible, is_gone: false });
        Ok(())
    }

    fn finish_listing(
        &self,
        Unfinished { directory, entries, mut seen, lasting, possible, is_gone }: Unfinished,
    ) {
        self.note(format_args!("finish listing {directory} #crowd"));
        for entry in entries {
            match entry.map(|it| it.file_name().to_string_lossy().into_owned()) {
                Ok(name) if !seen.insert(name.clone()) && lasting.contains(&name) => {
                    return self.finding(format_args!("wrong listing: #crowd repeats {name}"));
                }
                Ok(_) => {}
                Err(error) if is_gone && error.kind() == std::io::ErrorKind::StaleNetworkFileHandle => return,
                Err(error) => return self.finding(format_args!("listing error: #crowd gives {error}")),
            }
        }
        let (omitted, invented) = (lasting.difference(&seen).count(), seen.difference(&possible).count());
        if omitted + invented > 0 {
            let kind = if is_gone { "removed snapshot, " } else { "" };
            self.finding(format_args!(
                "{kind}wrong listing: #crowd lacks {omitted} names, and has {invented} others"
            ));
        }
    }

    /// Takes the next batch of keys with a new listing.
    fn consume(&mut self) -> Result<()> {
        let (count, after) = (self.pick(&[100, 700]), &self.listings.consumed);
        self.note(format_args!("list {count} keys of #crowd after {after:?}"));
        let query = format!("list-type=2&max-keys={count}&prefix={CROWD}%2F&start-after={CROWD}%2F{after}");
        let xml = String::from_utf8(self.setup.gateways[0].get(&format!("/{TOP}?{query}"))?)?;
        let listed: Vec<&str> = elements(&xml, "Key").filter_map(|key| key.rsplit('/').next()).collect();
        let later = self.tree.crowds[CROWD].range::<String, _>((Bound::Excluded(after), Bound::Unbounded));
        let expected: Vec<&str> = later.take(count).map(String::as_str).collect();
        if listed != expected && self.weather != Weather::Failover {
            let omitted: Vec<_> = expected.iter().filter(|name| !listed.contains(name)).collect();
            self.finding(format_args!(
                "S3, wrong listing: #crowd lacks {omitted:?} among {} keys",
                listed.len()
            ));
        }
        self.listings.consumed = listed.get(count - 1).copied().unwrap_or_default().into();
        Ok(())
    }
}
