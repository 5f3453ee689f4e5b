//! A shared directory with a member in each region, as its users and its administrator see it.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mooseng_types::InodeId;
use serde::Deserialize;

use super::{COMMAND_LIMIT, Proxied, REGIONS, STATE_LIMIT, Stretched as _};
use crate::wait;

/// A row of `mooseng cell list --json`.
#[derive(Debug, Deserialize)]
struct Row {
    cell: u16,
    path: String,
    region: Option<String>,
    shared: Option<MemberStatus>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct MemberStatus {
    #[serde(skip)]
    pub(crate) cell: u16,
    pub(crate) state: String,
    pub(crate) conflicts: Option<u64>,
    pub(crate) tombstones: Option<u64>,
    pub(crate) sources: Vec<SourceStatus>,
}

/// A member's rounds from one peer.
#[derive(Debug, Deserialize)]
pub(crate) struct SourceStatus {
    pub(crate) recovery_point_age_ms: Option<u64>,
    pub(crate) bytes_to_do: u64,
    pub(crate) fetched_bytes: u64,
}

impl MemberStatus {
    pub(crate) fn fetched_bytes(&self) -> u64 {
        self.sources.iter().map(|it| it.fetched_bytes).sum()
    }
}

/// A shared directory directly below the root directory.
pub(crate) struct SharedDir {
    pub(crate) path: String,
    mounts: PathBuf,
}

impl SharedDir {
    /// Creates it with these further flags, and waits until each mount uses the member in its region.
    pub(crate) fn create(regions: &Proxied, name: &str, flags: &[&str]) -> Result<Self> {
        let shared = Self { path: format!("/{name}"), mounts: regions.cluster.mount_point().to_owned() };
        let args = ["cell", "create", &shared.path, "--shared", "--regions", &REGIONS.join(",")];
        regions.run(REGIONS[0], &[&args, flags].concat())?;
        REGIONS.iter().try_for_each(|region| shared.wait_until_used(regions, region))?;
        Ok(shared)
    }

    /// Returns the directory in the mount of a region.
    pub(crate) fn directory(&self, region: &str) -> PathBuf {
        self.mounts.join(region).join(self.path.trim_start_matches('/'))
    }

    /// Runs `mooseng cell VERB PATH --region REGION`.
    pub(crate) fn command(&self, regions: &Proxied, verb: &str, region: &str, flags: &[&str]) -> Result<()> {
        regions.run(region, &[&["cell", verb, &self.path, "--region", region], flags].concat()).map(drop)
    }

    /// Waits until the member in a region is complete, and the mount there uses it.
    pub(crate) fn wait_until_used(&self, regions: &Proxied, region: &str) -> Result<()> {
        let cell = self.wait_for(regions, region, "the first round", |it| it.state == "ok")?.cell;
        wait::until(STATE_LIMIT, &format!("the mount in {region} to use cell {cell}"), || {
            let root = self.directory(region).metadata();
            Ok(root.is_ok_and(|root| InodeId::from_raw(root.ino()).cell().raw() == cell))
        })
    }

    /// Runs `mooseng sync --remote` on the mount of a region.
    pub(crate) fn sync_remote(&self, regions: &Proxied, region: &str) -> Result<()> {
        let done = regions.sync_remote(region, &self.directory(region));
        done.with_context(|| regions.run(region, &["cell", "list"]).unwrap_or_default())
    }

    pub(crate) fn status(&self, regions: &Proxied, region: &str) -> Result<MemberStatus> {
        #[derive(Deserialize)]
        struct List {
            cells: Vec<Row>,
        }
        let output = regions.run(region, &["cell", "list", "--json"])?;
        let list: List = serde_json::from_str(&output).with_context(|| output.clone())?;
        let is_wanted = |row: &Row| row.path == self.path && row.region.as_deref() == Some(region);
        let row = list.cells.into_iter().find(is_wanted);
        row.and_then(|row| Some(MemberStatus { cell: row.cell, ..row.shared? }))
            .with_context(|| format!("{} has no member in {region}", self.path))
    }

    /// Waits until the status of the member in a region satisfies `done`, and returns it.
    pub(crate) fn wait_for(
        &self,
        regions: &Proxied,
        region: &str,
        what: &str,
        done: impl Fn(&MemberStatus) -> bool,
    ) -> Result<MemberStatus> {
        let mut last = self.status(regions, region);
        let waited = wait::until(COMMAND_LIMIT, &format!("{what} of {} in {region}", self.path), || {
            if last.as_ref().is_ok_and(&done) {
                return Ok(true);
            }
            wait::sleep(Duration::from_millis(200))?;
            last = self.status(regions, region);
            Ok(false)
        });
        waited.with_context(|| format!("last seen: {last:?}"))?;
        last
    }
}
