//! A cell with a mirror, as its users and its administrator see it.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::InodeId;
use serde::Deserialize;

use super::{COMMAND_LIMIT, STATE_LIMIT, Stretched};
use crate::{shell, wait};

/// The region in which a [`Mirrored`] cell is created, and the region of its mirror.
pub(crate) const HOME: &str = "east";
pub(crate) const AWAY: &str = "west";

/// A row of `mooseng mirror status --json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct MirrorStatus {
    region: String,
    pub(crate) cell: u16,
    pub(crate) primary: bool,
    pub(crate) complete: bool,
    pub(crate) recovery_point_age_ms: Option<u64>,
    pub(crate) bytes_to_do: u64,
    pub(crate) fetched_bytes: u64,
    pub(crate) rounds: u64,
    pub(crate) last_round_ms: u64,
    pub(crate) last_round_objects: u64,
    pub(crate) last_error: Option<String>,
}

/// A cell directly below the root directory.
pub(crate) struct Mirrored {
    pub(crate) path: String,
    mounts: PathBuf,
}

impl Mirrored {
    /// Refers to an existing cell.
    pub(crate) fn at(regions: &dyn Stretched, name: &str) -> Result<Self> {
        let mounts = regions.mount_point(HOME).parent().context("a mount has a parent")?.to_owned();
        Ok(Self { path: format!("/{name}"), mounts })
    }

    /// Creates a cell in [`HOME`], as yet without a mirror.
    pub(crate) fn create(regions: &dyn Stretched, name: &str) -> Result<Self> {
        let cell = Self::at(regions, name)?;
        regions.run(HOME, &["cell", "create", &cell.path, "--region", HOME])?;
        Ok(cell)
    }

    /// Returns the cell's directory in the mount of a region.
    pub(crate) fn directory(&self, region: &str) -> PathBuf {
        self.mounts.join(region).join(self.path.trim_start_matches('/'))
    }

    /// Runs `mooseng mirror VERB PATH --region REGION`.
    pub(crate) fn command(
        &self,
        regions: &dyn Stretched,
        verb: &str,
        region: &str,
        flags: &[&str],
    ) -> Result<()> {
        regions.run(region, &[&["mirror", verb, &self.path, "--region", region], flags].concat()).map(drop)
    }

    /// Adds the mirror in [`AWAY`], and waits until the mount there uses it.
    pub(crate) fn add_mirror(&self, regions: &dyn Stretched, flags: &[&str]) -> Result<()> {
        self.command(regions, "add", AWAY, flags)?;
        self.wait_until_used(regions, AWAY)
    }

    /// Waits until the cell in a region is complete, and the mount there uses it.
    pub(crate) fn wait_until_used(&self, regions: &dyn Stretched, region: &str) -> Result<()> {
        let cell = self.wait_for(regions, region, "a complete round", |it| it.complete)?.cell;
        wait::until(STATE_LIMIT, &format!("the mount in {region} to use cell {cell}"), || {
            let root = self.directory(region).metadata();
            Ok(root.is_ok_and(|root| InodeId::from_raw(root.ino()).cell().raw() == cell))
        })
    }

    /// Runs `mooseng sync --remote` on the mount of the primary's region.
    pub(crate) fn sync_remote(&self, regions: &dyn Stretched, primary: &str) -> Result<()> {
        let done = regions.sync_remote(primary, &self.directory(primary));
        done.with_context(|| regions.run(primary, &["mirror", "status", &self.path]).unwrap_or_default())
    }

    pub(crate) fn status(&self, regions: &dyn Stretched, region: &str) -> Result<MirrorStatus> {
        #[derive(Deserialize)]
        struct Rows {
            mirrors: Vec<MirrorStatus>,
        }
        // The exit code reflects the mirrors' health.
        let args = ["mirror", "status", &self.path, "--json"];
        let done = shell::finish(regions.mooseng(region).args(args), COMMAND_LIMIT)?;
        ensure!(!done.stdout.is_empty(), "{args:?}: {}", shell::tail(&done.stderr));
        let rows: Rows = serde_json::from_str(&done.stdout).with_context(|| done.stdout.clone())?;
        let row = rows.mirrors.into_iter().find(|row| row.region == region);
        row.with_context(|| format!("no cell in {region}: {}", done.stdout))
    }

    /// Waits until the status of the cell in a region satisfies `done`, and returns it.
    pub(crate) fn wait_for(
        &self,
        regions: &dyn Stretched,
        region: &str,
        what: &str,
        done: impl Fn(&MirrorStatus) -> bool,
    ) -> Result<MirrorStatus> {
        let mut last = self.status(regions, region);
        let waited = wait::until(COMMAND_LIMIT, &format!("{what} of {} in {region}", self.path), || {
            if last.as_ref().is_ok_and(&done) {
                return Ok(true);
            }
            wait::sleep(std::time::Duration::from_millis(200))?;
            last = self.status(regions, region);
            Ok(false)
        });
        waited.with_context(|| format!("last seen: {last:?}"))?;
        last
    }
}
