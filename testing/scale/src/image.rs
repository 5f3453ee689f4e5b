//! A populated cluster that is kept between runs. Each run works on a copy, so that all start from the same state and
//! none can spoil it for another binary.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::copies::Copies;
use crate::fleet::Fleet;
use crate::options::Options;

pub(crate) const DIRECTORY_FILES: u64 = 1000;
const MANIFEST: &str = "manifest.json";

/// The populated namespace.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Tree {
    pub(crate) files: u64,
    /// The inodes of the directories. File `n` is in directory `n / DIRECTORY_FILES`.
    pub(crate) directories: Vec<u64>,
    /// The directory in which the clients create files.
    pub(crate) shared: u64,
}

/// What is kept beside the masters' directories.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Image {
    port: u16,
    tree: Tree,
    servers: Vec<Copies>,
}

impl Image {
    pub(crate) fn of(options: &Options, fleet: &Fleet, tree: Tree) -> Self {
        let servers = fleet.servers.iter().map(|server| server.store.lock().copies.clone()).collect();
        Self { port: options.port, tree, servers }
    }

    /// Copies `work`, whose masters must be stopped, to `kept`. That appears only when it is complete.
    pub(crate) fn save(&self, work: &Path, kept: &Path) -> Result<()> {
        let partial = kept.with_extension("partial");
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        copy_tree(work, &partial)?;
        fs::write(partial.join(MANIFEST), serde_json::to_vec(self)?)?;
        Ok(fs::rename(partial, kept)?)
    }

    /// Copies `kept` to `work`, if it fits the options.
    pub(crate) fn restore(kept: &Path, work: &Path, options: &Options) -> Result<Self> {
        let path = kept.join(MANIFEST);
        let image: Self =
            serde_json::from_slice(&fs::read(&path).with_context(|| format!("read {}", path.display()))?)?;
        let (chunks, servers, port) = (image.tree.files, image.servers.len(), image.port);
        ensure!(
            (chunks, servers, port) == (options.chunks, options.servers.into(), options.port),
            "{} was populated with --chunks {chunks} --servers {servers} --port {port}: give these, or another directory",
            kept.display()
        );
        copy_tree(kept, work)?;
        Ok(image)
    }

    /// Gives the chunkservers their copies.
    pub(crate) fn load_into(self, fleet: &Fleet) -> Tree {
        for (server, copies) in fleet.servers.iter().zip(self.servers) {
            server.store.lock().copies = copies;
        }
        fleet.counters.created.add(self.tree.files);
        self.tree
    }
}

/// Copies a directory. Each file is synced, so that its write-back does not delay the masters' syncs.
fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        if path.is_dir() {
            copy_tree(&path, &to.join(name))?;
        } else if path.is_file() {
            fs::copy(&path, to.join(&name)).with_context(|| format!("copy {}", path.display()))?;
            fs::File::open(to.join(name))?.sync_data()?;
        }
    }
    Ok(())
}
