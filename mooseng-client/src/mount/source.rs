//! The source of a mount, `MASTERS[:/SUBDIR]`, as `fstab(5)` and the mount table have it.

use anyhow::{Context as _, bail, ensure};
use mooseng_types::{CellId, FileKind, FileName, FsError, InodeId};

use crate::library::namespace::Namespace;

/// The cluster and the directory to mount.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Source {
    text: String,
    /// Comma-separated addresses; empty for those of the configuration.
    pub(super) masters: String,
    subdirectory: Vec<String>,
}

impl Source {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (masters, path) = text.split_once(":/").unwrap_or_else(|| match text.strip_suffix(':') {
            // `MASTERS:` names the root, but a trailing `::` belongs to an IPv6 address.
            Some(masters) if !masters.ends_with(':') => (masters, ""),
            _ => (text, ""),
        });
        if masters.contains('/') {
            return Err("write MASTERS or MASTERS:/SUBDIR, such as m1,m2,m3:/projects".into());
        }
        let subdirectory: Vec<String> =
            path.split('/').filter(|name| !["", "."].contains(name)).map(str::to_owned).collect();
        if subdirectory.iter().any(|name| name == "..") {
            return Err("the subdirectory must not contain `..`".into());
        }
        Ok(Self { text: text.to_owned(), masters: masters.to_owned(), subdirectory })
    }

    /// Returns the name in the mount table. It is the text as given, because `mount -a` compares it with `fstab` to see
    /// what is mounted.
    pub(super) fn name(&self, configured_masters: &[String]) -> String {
        if self.masters.is_empty() {
            return format!("{}:/{}", configured_masters.join(","), self.subdirectory.join("/"));
        }
        self.text.clone()
    }

    /// Finds the directory to mount, from the root of the export if there is one. Symbolic links are not followed:
    /// their targets depend on the mount point. The directories that lead to a junction come from the cell map, so they
    /// need no leader.
    pub(super) fn resolve(&self, namespace: &Namespace) -> anyhow::Result<InodeId> {
        let mut directory = namespace.root().context("find the cell of the export")?;
        let mut path = String::new();
        for name in &self.subdirectory {
            path = format!("{path}/{name}");
            let name = FileName::parse(name.as_bytes()).with_context(|| format!("subdirectory {path:?}"))?;
            let pinned = namespace.map().child(directory, name.as_bytes()).map(|child| child.attr);
            let lookup = || namespace.client_of(directory)?.lookup(directory, &name);
            let attr = match pinned.map_or_else(lookup, Ok) {
                Err(error) if error.is(FsError::NotFound) => {
                    if let Some(export) = namespace.export() {
                        bail!(
                            "{path:?} does not exist in the export {}, whose root is mounted as /",
                            export.name
                        );
                    }
                    bail!("{path:?} does not exist in the cluster; create it through a mount of its parent")
                }
                found => found.with_context(|| format!("look up {path:?}"))?,
            };
            ensure!(attr.kind != FileKind::Symlink, "{path:?} is a symbolic link; name its target instead");
            ensure!(attr.kind == FileKind::Directory, "{path:?} is not a directory; name one to mount");
            let cell = namespace.cross(&attr).with_context(|| format!("find the cell at {path:?}"))?;
            directory = cell.map_or(attr.inode, CellId::root);
        }
        if namespace.options().backup {
            require_snapshot(namespace, directory)?;
        }
        Ok(directory)
    }
}

/// Fails unless the directory is inside one snapshot. A backup mount shows the inode numbers of the original objects,
/// which two snapshots would share.
fn require_snapshot(namespace: &Namespace, directory: InodeId) -> anyhow::Result<()> {
    let original = namespace
        .client_of(directory)?
        .masters
        .admin()
        .original(directory)
        .context("ask for the snapshot")?;
    // Inode 0 means that the masters name no original.
    ensure!(
        original.inode != 0,
        "the option backup needs masters of this release, and a directory in a snapshot: MASTERS:/DIR/.snapshots/NAME"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_splits_into_masters_and_subdirectory() {
        for (text, masters, path) in [
            ("m1", "m1", ""),
            ("m1:", "m1", ""),
            ("m1:9500,m2:/", "m1:9500,m2", ""),
            ("[::1]:9500:/a//b/./", "[::1]:9500", "a/b"),
            ("fd00::", "fd00::", ""),
            ("m1:/a:/b", "m1", "a:/b"),
            (":/a", "", "a"),
        ] {
            let source = Source::parse(text).unwrap();
            assert_eq!((&*source.masters, &*source.subdirectory.join("/")), (masters, path), "{text}");
        }
        for wrong in ["m1/a", "/dev/sda", "m1:/a/../b"] {
            assert!(Source::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn table_name_always_has_masters() {
        let configured = ["a:1".to_owned(), "b:1".to_owned()];
        assert_eq!(Source::parse("m1:/x/").unwrap().name(&configured), "m1:/x/");
        assert_eq!(Source::parse(":/x/").unwrap().name(&configured), "a:1,b:1:/x");
        assert_eq!(Source::default().name(&configured), "a:1,b:1:/");
    }
}
