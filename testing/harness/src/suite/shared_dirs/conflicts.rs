//! Concurrent changes of one path: every version is kept whole, and `mooseng conflict` lists and resolves them.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::{
    ALL_LINKS, CHUNKED_BYTES, EAST, Load, NORTH, WEST, converge, create, during, expect_absent,
    expect_versions, versions,
};
use crate::random::Random;
use crate::regions::{Proxied, REGIONS, SharedDir};
use crate::suite::testbed::{eventually, write_synced};

/// A line of `mooseng conflict list --json`.
#[derive(Debug, Deserialize)]
struct Conflict {
    path: String,
    versions: Vec<Version>,
}

#[derive(Debug, Deserialize)]
struct Version {
    name: String,
    region: Option<String>,
}

pub(super) fn run(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "conflicts")?;
    let [east, west, north] = REGIONS.map(|region| shared.directory(region));
    let mut random = Random::seeded(load.seed);
    let base = random.bytes(load.large_mib << 20);
    write_synced(&east.join("large"), &base)?;
    fs::create_dir(east.join("removed"))?;
    for name in ["small", "edited", "renamed", "removed/old"] {
        write_synced(&east.join(name), b"base")?;
    }
    converge(regions, &shared)?;

    let large = during(regions, &ALL_LINKS, |_| {
        let mut large = Vec::new();
        for (turn, region) in REGIONS.into_iter().enumerate() {
            let top = shared.directory(region);
            for name in ["small", "created"] {
                write_synced(&top.join(name), region.as_bytes())?;
            }
            // The ranges are disjoint, so a merge of bytes would show.
            let (patch, at) = (random.bytes(CHUNKED_BYTES), turn * base.len() / REGIONS.len());
            let file = File::options().write(true).open(top.join("large"))?;
            file.write_all_at(&patch, at as u64).and_then(|()| file.sync_all())?;
            large.push([&base[..at], &patch, &base[at + patch.len()..]].concat());
            fs::create_dir(top.join("namesake"))?;
            write_synced(&top.join("namesake").join(region), b"")?;
        }
        write_synced(&west.join("edited"), b"edit")?;
        fs::remove_file(east.join("edited"))?;
        fs::create_dir(east.join("kind"))?;
        write_synced(&east.join("kind/child"), b"child")?;
        write_synced(&north.join("kind"), b"file")?;
        write_synced(&north.join("removed/new"), b"new")?;
        fs::remove_dir_all(west.join("removed"))?;
        fs::rename(east.join("renamed"), east.join("to-east"))?;
        fs::rename(west.join("renamed"), west.join("to-west"))?;
        Ok(large)
    })?;
    converge(regions, &shared)?;

    expect_versions(&east, "small", &REGIONS)?;
    expect_versions(&east, "created", &REGIONS)?;
    expect_versions(&east, "large", &large)?;
    expect_versions(&east, "edited", &["edit"])?;
    expect_versions(&east, "kind", &["file"])?;
    expect_versions(&east.join("kind"), "child", &["child"])?;
    expect_versions(&east.join("removed"), "new", &["new"])?;
    ["to-east", "to-west"].iter().try_for_each(|name| expect_versions(&east, name, &["base"]))?;
    ["removed/old", "renamed"].iter().try_for_each(|name| expect_absent(&east.join(name)))?;
    ensure!(fs::read_dir(east.join("namesake"))?.count() == REGIONS.len(), "the directories have not merged");
    resolve(regions, &shared, &large[2]).context("resolve")
}

fn list(regions: &Proxied, top: &Path) -> Result<Vec<Conflict>> {
    let output = regions.cluster.admin(&["conflict", "list", &top.to_string_lossy(), "--json"])?;
    output.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
}

/// Resolves the conflicts of [`run`], with the command and with ordinary calls.
fn resolve(regions: &Proxied, shared: &SharedDir, large_of_north: &[u8]) -> Result<()> {
    let [east, west, north] = REGIONS.map(|region| shared.directory(region));
    let listed = list(regions, &west)?;
    let mut paths: Vec<_> = listed.iter().filter_map(|it| it.path.rsplit('/').next()).collect();
    paths.sort_unstable();
    ensure!(paths == ["created", "kind", "large", "small"], "the conflicts are {listed:?}");
    for version in listed.iter().filter(|it| it.path.ends_with("/small")).flat_map(|it| &it.versions) {
        let writer = fs::read_to_string(west.join(&version.name))?;
        ensure!(version.region.as_ref() == Some(&writer), "{writer} wrote {version:?}");
    }
    shared.wait_for(regions, WEST, "the count of conflicts", |it| it.conflicts.is_some_and(|it| it >= 4))?;

    for (path, keep) in [(west.join("small"), EAST), (east.join("large"), NORTH)] {
        regions.cluster.admin(&["conflict", "resolve", &path.to_string_lossy(), "--keep", keep])?;
    }
    let file = versions(&north, "kind")?.into_keys().next().context("no conflict file")?;
    fs::rename(north.join(file), north.join("kind-file"))?;
    // Removing a version leaves the others, and the last one takes the name.
    let mut created = versions(&north, "created")?;
    let (_, kept) = created.pop_last().context("no version")?;
    created.keys().rev().try_for_each(|name| fs::remove_file(north.join(name)))?;
    converge(regions, shared)?;
    for top in [east, west, north] {
        expect_versions(&top, "small", &[EAST])?;
        expect_versions(&top, "large", &[large_of_north])?;
        expect_versions(&top, "kind-file", &["file"])?;
        eventually("the last version to take the name", || expect_versions(&top, "created", &[&kept]))?;
        let left = list(regions, &top)?;
        ensure!(left.is_empty(), "conflicts remain: {left:?}");
    }
    Ok(())
}

/// A file that a merge replaces or removes stays readable while it is open, and a write brings it back.
pub(super) fn open_files(regions: &Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "open")?;
    let (east, west) = (shared.directory(EAST), shared.directory(WEST));
    let mut random = Random::seeded(load.seed);
    let files = [
        ("", "small", 100),
        ("", "large", CHUNKED_BYTES),
        ("gone", "small", 100),
        ("gone", "large", CHUNKED_BYTES),
    ];
    let files = files.map(|(directory, name, length)| (directory, name, random.bytes(length)));
    fs::create_dir(east.join("gone"))?;
    for (directory, name, bytes) in &files {
        write_synced(&east.join(directory).join(name), bytes)?;
    }
    write_synced(&east.join("only-read"), b"old")?;
    shared.sync_remote(regions, EAST)?;

    let open = files.iter().map(|it| File::options().read(true).write(true).open(west.join(it.0).join(it.1)));
    let (open, reader) = (open.collect::<Result<Vec<_>, _>>()?, File::open(west.join("only-read"))?);
    for name in ["small", "large", "only-read"] {
        write_synced(&east.join(name), b"new")?;
    }
    fs::remove_dir_all(east.join("gone"))?;
    shared.sync_remote(regions, EAST)?;
    expect_versions(&west, "large", &["new"])?;
    expect_absent(&west.join("gone"))?;
    ensure!(std::io::read_to_string(reader)? == "old", "an open file has changed");
    for (file, (directory, name, bytes)) in open.into_iter().zip(&files) {
        let mut read = vec![0; bytes.len()];
        file.read_exact_at(&mut read, 0).with_context(|| format!("read {directory}/{name}"))?;
        ensure!(read == *bytes, "the open file {directory}/{name} has changed");
        let written = file.write_all_at(b"late", 0).and_then(|()| file.sync_all());
        written.with_context(|| format!("write {directory}/{name}"))?;
    }
    converge(regions, &shared)?;
    for (directory, name, bytes) in &files {
        let mut expected = vec![[b"late", &bytes[4..]].concat()];
        expected.extend(directory.is_empty().then(|| b"new".to_vec()));
        eventually("the late write", || expect_versions(&east.join(directory), name, &expected))?;
    }
    expect_versions(&west, "only-read", &["new"])
}
