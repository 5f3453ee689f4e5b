//! The suite's files with their expected content, and their copies on the chunkservers' disks.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::LIMIT;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::wait;

/// The data of a record follows a header and checksums, whose sizes are multiples of this.
const DATA_ALIGNMENT: usize = 4;

pub(super) struct Files {
    top: PathBuf,
    random: Random,
    /// By the path below `top`.
    contents: BTreeMap<String, Vec<u8>>,
    created: usize,
}

/// Where a file's content is in a container.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) server: String,
    pub(super) container: PathBuf,
    pub(super) offset: u64,
}

impl Files {
    pub(super) fn new(top: &Path, random: Random) -> Files {
        Files { top: top.to_owned(), random, contents: BTreeMap::new(), created: 0 }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.top.join(name)
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.contents.keys().cloned().collect()
    }

    pub(super) fn content(&self, name: &str) -> &[u8] {
        &self.contents[name]
    }

    pub(super) fn content_mut(&mut self, name: &str) -> &mut Vec<u8> {
        self.contents.entry(name.to_owned()).or_default()
    }

    /// Writes and closes files of these lengths, syncs the mount, and returns their names.
    pub(super) fn write(
        &mut self,
        cluster: &Cluster,
        directory: &str,
        lengths: impl IntoIterator<Item = usize>,
    ) -> Result<Vec<String>> {
        fs::create_dir_all(self.path(directory))?;
        let mut names = Vec::new();
        for length in lengths {
            self.created += 1;
            let (name, content) = (format!("{directory}/{}", self.created), self.random.bytes(length));
            fs::write(self.path(&name), &content).with_context(|| format!("write {name}"))?;
            self.contents.insert(name.clone(), content);
            names.push(name);
        }
        cluster.admin(&["sync", &self.top.to_string_lossy()])?;
        Ok(names)
    }

    /// Writes files until `count` of them have only packed copies, and returns the names of those.
    pub(super) fn write_packed(
        &mut self,
        cluster: &Cluster,
        directory: &str,
        count: usize,
        length: usize,
    ) -> Result<Vec<String>> {
        let mut packed = Vec::new();
        wait::until(LIMIT, &format!("{count} packed files in {directory}"), || {
            for name in self.write(cluster, directory, vec![length; count - packed.len()])? {
                let data_files = self.data_files(cluster, &name)?;
                if data_files.len() >= 2 && !data_files.iter().any(|path| path.exists()) {
                    packed.push(name);
                } else {
                    self.remove(&name)?;
                }
            }
            Ok(packed.len() == count)
        })?;
        Ok(packed)
    }

    pub(super) fn remove(&mut self, name: &str) -> Result<()> {
        self.contents.remove(name);
        fs::remove_file(self.path(name)).with_context(|| format!("delete {name}"))
    }

    /// Fails unless every file has its content.
    pub(super) fn check(&self) -> Result<()> {
        for (name, content) in &self.contents {
            let found = fs::read(self.path(name)).with_context(|| format!("read {name}"))?;
            ensure!(found == *content, "{name} differs; it has {} of {} bytes", found.len(), content.len());
        }
        Ok(())
    }

    /// Returns the paths that the data files of a file's copies would have if they were not packed.
    fn data_files(&self, cluster: &Cluster, name: &str) -> Result<Vec<PathBuf>> {
        let info: Value = cluster.admin_json(&["file", "info", &self.path(name).to_string_lossy()])?;
        let chunk = info["chunks"][0]["chunk"].as_u64().with_context(|| format!("no chunk in {info}"))?;
        let copies = info["chunks"][0]["copies"].as_array().into_iter().flatten();
        let below = format!("disk/{:02x}/{chunk:016x}.data", chunk & 0xff);
        Ok(copies.filter_map(|copy| Some(cluster.data().join(copy["name"].as_str()?).join(&below))).collect())
    }

    /// Returns the places in the containers of a file's servers that have its whole content.
    pub(super) fn records(&self, cluster: &Cluster, name: &str) -> Result<Vec<Record>> {
        let (content, mut records) = (self.content(name), Vec::new());
        for server in cluster.holders(&self.path(name))? {
            for container in containers(cluster, &server) {
                // Compaction may remove a container meanwhile.
                let bytes = fs::read(&container).unwrap_or_default();
                let mut places = (0..bytes.len()).step_by(DATA_ALIGNMENT);
                if let Some(at) = places.find(|at| bytes[*at..].starts_with(content)) {
                    records.push(Record { server: server.clone(), container, offset: at as u64 });
                }
            }
        }
        Ok(records)
    }

    /// Returns the number of a file's copies whose bytes on disk are right, packed or not.
    pub(super) fn good_copies(&self, cluster: &Cluster, name: &str) -> Result<usize> {
        let is_good =
            |path: &&PathBuf| fs::read(path).is_ok_and(|bytes| bytes.starts_with(self.content(name)));
        Ok(self.records(cluster, name)?.len()
            + self.data_files(cluster, name)?.iter().filter(is_good).count())
    }
}

pub(super) fn containers(cluster: &Cluster, server: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.data().join(server).join("disk/packs"));
    entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
