//! Checks the ACLs, the export and the mirror in the fixture with three regions.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::expect_listing;
use crate::fixture::regions::{ANONYMOUS_UID, EXPORT, MIRROR_LISTING, MIRRORED, NAMED_USER};
use crate::regions::{AWAY, HOME, Mirrored, Proxied, Stretched as _};
use crate::suite::testbed::{expect_errno, write_synced};
use crate::{fixture, release, shell};

/// `directory` holds the unpacked fixture.
pub(super) fn check(regions: &mut Proxied, directory: &Path, listing: &str) -> Result<()> {
    let (cell, home) = (Mirrored::at(regions, MIRRORED)?, regions.mount_point(HOME));
    cell.wait_until_used(regions, AWAY)?;
    expect_listing(&cell.directory(AWAY), &fs::read_to_string(directory.join(MIRROR_LISTING))?)?;
    super::check(&mut regions.cluster, &home, release::WITH_REGIONS, listing)?;

    let content = fixture::pattern(30_000, 9);
    write_synced(&cell.directory(HOME).join("new"), &content)?;
    cell.sync_remote(regions, HOME)?;
    cell.wait_until_used(regions, AWAY)?;
    let copy = cell.directory(AWAY).join("new");
    ensure!(fs::read(&copy)? == content, "the mirror has other content");
    expect_errno("a write to the mirror", fs::write(&copy, ""), libc::EROFS)?;
    let acl = shell::stdout(Command::new("getfacl").arg("--numeric").arg(&copy))?;
    ensure!(acl.contains(NAMED_USER), "the default ACL was not inherited:\n{acl}");

    let credential = directory.join("export.pem").display().to_string();
    regions.run(
        HOME,
        &["cert", "issue", "guest", "--role=client", "--export", EXPORT, "--output", &credential],
    )?;
    let guest = regions.mount(HOME, "guest", &format!("certificate_file = {credential:?}"))?;
    expect_listing(guest.point(), &fixture::listing(&home.join(EXPORT))?)?;
    write_synced(&guest.point().join("new"), &content)?;
    let owner = home.join(EXPORT).join("new").metadata()?.uid();
    ensure!(owner == ANONYMOUS_UID, "the export does not squash: a new file belongs to {owner}");
    guest.stop()
}
