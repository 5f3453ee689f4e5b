//! Points the configurations of a copied or moved data directory at that directory.
//!
//! `up` writes absolute paths. Without this step, a copy would start daemons on the original's data. The *origin* of a
//! configuration is the data directory for which it was written.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mooseng_env::config::{self, FILE_BYTES_MAX, Spanned};
use mooseng_env::{Disk as _, FsDisk};
use serde::Deserialize;

use crate::layout::{CLUSTER_KEY, LAYOUT_FILE, Layout, config_path};
use crate::output;

/// The paths in the configuration of any daemon.
#[derive(Deserialize)]
struct Paths {
    data: Option<Spanned<PathBuf>>,
    #[serde(default)]
    disks: Vec<Spanned<PathBuf>>,
    key_file: Option<Spanned<PathBuf>>,
    client_key_file: Option<Spanned<PathBuf>>,
    certificate_file: Option<Spanned<PathBuf>>,
    ca_file: Option<Spanned<PathBuf>>,
}

struct Config {
    name: String,
    text: String,
    paths: Paths,
}

/// Rewrites the paths that lead into the directory that `data` was copied or moved from; all other text stays. Fails, before it
/// changes anything, if a copy would share storage with its original.
pub(super) fn relocate(data: &Path, layout: &Layout) -> anyhow::Result<()> {
    // Only a server's configuration reveals the old directory. The mounts are therefore rewritten first, so that a run
    // after a crash still finds it.
    let servers = layout.masters.iter().chain(&layout.chunkservers).map(|node| node.name.as_str());
    let mounts = layout.mounts(data);
    let names = mounts.iter().map(|mount| mount.name.as_str()).chain(servers);
    let configs = names.filter_map(|name| Config::read(data, name).transpose());
    let configs = configs.collect::<anyhow::Result<Vec<_>>>()?;
    let origins: BTreeSet<&Path> =
        configs.iter().filter_map(Config::origin).filter(|origin| !is_same(origin, data)).collect();
    let moved = |path: &Path| {
        // A copy may lie inside its original. So the innermost directory that contains the path counts, and if that is
        // `data` itself, the path stays.
        let roots = origins.iter().copied().chain([data]).filter(|root| path.starts_with(root));
        let root = roots.max_by_key(|root| root.components().count())?;
        Some(data.join(path.strip_prefix(root).ok()?))
    };
    // An origin that still holds a cluster was copied, not moved.
    for original in origins.iter().filter(|origin| origin.join(LAYOUT_FILE).exists()) {
        for config in &configs {
            config.check_unshared(data, original, &moved)?;
        }
    }
    for config in &configs {
        let text = config.rewritten(&moved)?;
        if text != config.text {
            let path = config_path(data, &config.name);
            FsDisk
                .write_whole(&path, text.as_bytes())
                .with_context(|| format!("write {}", path.display()))?;
        }
    }
    for origin in origins {
        let data = data.display();
        let origin = origin.display();
        output::note(&format!(
            "{data} was copied or moved from {origin}; its configurations now point to {data}"
        ));
    }
    Ok(())
}

fn is_same(one: &Path, other: &Path) -> bool {
    one == other
        || fs::canonicalize(one).is_ok_and(|one| fs::canonicalize(other).is_ok_and(|other| one == other))
}

impl Config {
    /// `None` if the file is missing, or does not parse; the daemon reports the latter.
    fn read(data: &Path, name: &str) -> anyhow::Result<Option<Self>> {
        let path = config_path(data, name);
        let text = match mooseng_env::text::read(&path, FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        Ok(config::parse(&text).ok().map(|paths| Self { name: name.to_owned(), text, paths }))
    }

    /// The data directory for which `up` wrote this server's configuration, unless an administrator has replaced the paths.
    fn origin(&self) -> Option<&Path> {
        // `up` writes `data = DIR/NAME` and `key_file = DIR/cluster.key`, so each of them reveals DIR. If they
        // disagree, the one that holds a cluster counts.
        let [by_data, by_key] = [(&self.paths.data, self.name.as_str()), (&self.paths.key_file, CLUSTER_KEY)]
            .map(|(path, name)| {
                path.as_ref().map(Spanned::get_ref).filter(|path| path.ends_with(name))?.parent()
            });
        let holds_cluster =
            |dir: &&Path| config_path(dir, &self.name).exists() && dir.join(LAYOUT_FILE).exists();
        if by_data == by_key {
            return by_data;
        }
        by_data.filter(holds_cluster).or(by_key.filter(holds_cluster))
    }

    fn storage(&self) -> impl Iterator<Item = &Spanned<PathBuf>> {
        self.paths.data.iter().chain(&self.paths.disks)
    }

    /// Fails if this daemon would use its original's storage. Storage outside the data directory, or behind a symbolic
    /// link, was not copied.
    fn check_unshared(
        &self,
        data: &Path,
        original: &Path,
        moved: &impl Fn(&Path) -> Option<PathBuf>,
    ) -> anyhow::Result<()> {
        let Some(theirs) = Self::read(original, &self.name)? else { return Ok(()) };
        for path in self.storage().map(Spanned::get_ref) {
            let path = moved(path).unwrap_or_else(|| path.clone());
            ensure!(
                !theirs.storage().any(|other| is_same(other.get_ref(), &path)),
                "{} is a copy of {}, and {} of both would use {}: copy that directory too, and name the copy in {}",
                data.display(),
                original.display(),
                self.name,
                path.display(),
                config_path(data, &self.name).display()
            );
        }
        Ok(())
    }

    fn rewritten(&self, moved: &impl Fn(&Path) -> Option<PathBuf>) -> anyhow::Result<String> {
        let Paths { key_file, client_key_file, certificate_file, ca_file, .. } = &self.paths;
        let paths = self
            .storage()
            .chain([key_file, client_key_file, certificate_file, ca_file].into_iter().flatten());
        let by_offset: BTreeMap<_, _> = paths.map(|path| (path.span().start, path)).collect();
        let mut text = self.text.clone();
        // Replacing from the end keeps the earlier spans valid.
        for old in by_offset.into_values().rev() {
            if let Some(new) = moved(old.get_ref()).filter(|new| new != old.get_ref()) {
                text.replace_range(old.span(), &toml::Value::try_from(new)?.to_string());
            }
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::layout::LayoutOptions;

    fn create(data: &Path) -> Layout {
        fs::create_dir(data).unwrap();
        let options = LayoutOptions { masters: Some(1), chunkservers: Some(1), ..LayoutOptions::default() };
        let layout = Layout::load_or_create(data, &options).unwrap();
        layout.write_configs(data, Path::new("/mnt")).unwrap();
        layout
    }

    fn copy(from: &Path, to: &Path) {
        assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    }

    fn texts(data: &Path) -> String {
        ["mount", "master-1", "chunkserver-1"]
            .map(|name| fs::read_to_string(config_path(data, name)).unwrap())
            .concat()
    }

    fn edit(data: &Path, name: &str, change: impl FnOnce(String) -> String) {
        let path = config_path(data, name);
        fs::write(&path, change(fs::read_to_string(&path).unwrap())).unwrap();
    }

    #[test]
    fn relocation_rewrites_paths_and_keeps_edits() {
        let dir = tempfile::tempdir().unwrap();
        let [original, copied, moved] = ["original", "copied", "moved"].map(|name| dir.path().join(name));
        let layout = create(&original);
        edit(&original, "master-1", |text| format!("cache_bytes = 1 # mine\n{text}"));
        let before = texts(&original);
        copy(&original, &copied);
        relocate(&copied, &layout).unwrap();
        assert_eq!(texts(&copied), before.replace("/original/", "/copied/"));
        relocate(&original, &layout).unwrap();
        assert_eq!(texts(&original), before);
        fs::rename(&original, &moved).unwrap();
        relocate(&moved, &layout).unwrap();
        assert_eq!(texts(&moved), before.replace("/original/", "/moved/"));
    }

    #[test]
    fn copy_sharing_a_disk_is_rejected() {
        for by_link in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let [original, copied, outside] =
                ["original", "copied", "outside"].map(|name| dir.path().join(name));
            let layout = create(&original);
            let disk = original.join("chunkserver-1/disk");
            fs::rename(&disk, &outside).unwrap();
            if by_link {
                std::os::unix::fs::symlink(&outside, &disk).unwrap();
            } else {
                edit(&original, "chunkserver-1", |text| {
                    text.replace("original/chunkserver-1/disk", "outside")
                });
            }
            relocate(&original, &layout).unwrap();
            copy(&original, &copied);
            let error = relocate(&copied, &layout).unwrap_err().to_string();
            assert!(error.contains("chunkserver-1 of both would use"), "{error}");
            assert_eq!(texts(&copied), texts(&original));
        }
    }
}
