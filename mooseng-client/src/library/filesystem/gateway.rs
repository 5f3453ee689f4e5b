//! The calls that only a gateway needs (docs/design/s3.md). Their names are entries of the view's root.

use std::io;

use bytes::Bytes;
use mooseng_protocol::rpc::Rpc;
use mooseng_types::permission::{READ, SEARCH};
use mooseng_types::{Export, FileName, InodeId};

use super::walk::Subtree;
use super::{Credentials, File, FileSystem, Metadata, Target};
use crate::ClientError;
use crate::runtime::master::gateway::{ChangedNames, NameCursor, Replacement};

#[doc(hidden)]
impl FileSystem {
    /// Returns the view that a user has of an export. The caller enforces its other options.
    pub fn with_export(&self, export: &Export, uid: u32, gid: u32) -> io::Result<Self> {
        self.connection.process.check()?;
        let namespace = &self.connection.namespace;
        let credentials = Credentials::new(export.squash_uid(uid), export.squash_gid(gid));
        Ok(Self {
            subtree: Some(Subtree::new(namespace.root_of(export)?, namespace)),
            credentials,
            ..self.clone()
        })
    }

    /// Sends a request to the root cell's leader.
    pub fn ask_leader<R: Rpc<Reply: Send + 'static> + Clone + Send + 'static>(
        &self,
        request: R,
    ) -> io::Result<R::Reply> {
        self.run_unpaced("ask_leader", move |fs| {
            Ok(fs.connection.cell(InodeId::ROOT)?.client.masters.gateway().ask_leader(&request)?)
        })
    }

    /// Durably gives a name and an extended attribute to the synced, unnamed file `new`. Without `new`, it removes the
    /// name.
    ///
    /// It fails with `EEXIST` unless the name is as `expected`:
    /// - `None`: in any state.
    /// - `Some(None)`: vacant.
    /// - `Some(Some(metadata))`: that file, with the same content.
    pub fn replace(
        &self,
        name: &str,
        expected: Option<Option<Metadata>>,
        new: Option<(&File, (&'static str, Bytes))>,
    ) -> io::Result<()> {
        let name = FileName::parse(name.as_bytes()).map_err(ClientError::from)?;
        // The request expresses a vacant name as inode 0.
        let expected = expected
            .map(|old| old.map_or((0, 0), |expected| (expected.inode.raw(), expected.content_version)));
        let (new, xattr) = new.map(|(file, xattr)| (file.handle().file.inode(), xattr)).unzip();
        let replacement = Replacement { expected, new, xattr: xattr.unwrap_or_default() };
        self.walk("replace", move |walk| {
            let fs = walk.fs;
            let parent = Target::from("/").find(walk)?.inode;
            // Changes need to exclude each other only if some may be made under a delegation. Otherwise both slices
            // below are empty, so that nothing is locked.
            let may_delegate = !fs.connection.namespace.config().name_delay().is_zero();
            let locked_count = usize::from(may_delegate);
            Ok(fs.connection.change(
                fs.credentials.program(),
                parent,
                &[parent][..locked_count],
                &[(parent, &name)][..locked_count],
                |cell, _| cell.replace(fs.ids(), (parent, &name), &replacement),
            )?)
        })
    }

    /// Creates an unnamed file in the root, for content that is counted in files that are about to be deleted. No quota
    /// refuses it from format version 21 on.
    pub fn create_prepaid(&self, mode: u16) -> io::Result<File> {
        self.create_unnamed_as("/".as_ref(), mode, mooseng_types::quota::PREPAID)
    }

    /// Lists the names in the root that have changed since an earlier reply. Returns `None` below format version 21.
    pub fn changed_names(&self, since: Option<NameCursor>) -> io::Result<Option<ChangedNames>> {
        self.query("changed_names", "/".into(), move |fs, cell, directory| {
            cell.check_access_to(fs.ids(), directory, READ)?;
            Ok(cell.client.masters.gateway().changed_names(directory.inode, since)?)
        })
    }

    /// Whether a file's content at this version is known to be a prefix of the present one.
    pub fn has_only_grown(&self, inode: InodeId, version: u64) -> io::Result<bool> {
        self.run("has_only_grown", move |fs| {
            Ok(fs
                .connection
                .cell(inode)?
                .client
                .masters
                .gateway()
                .growing_since(inode)?
                .is_some_and(|since| since <= version))
        })
    }

    /// Whether a subdirectory has a quota of its own.
    pub fn has_quota(&self, name: &str) -> io::Result<bool> {
        let parent = self.metadata("/")?.inode;
        self.query("has_quota", name.into(), move |_, cell, object| {
            Ok(!cell.client.quotas.are_alike(parent, object.inode)?)
        })
    }

    /// Looks up names in one request, each with the value of an attribute. That is empty for an unreadable object.
    pub fn describe(
        &self,
        names: Vec<Bytes>,
        xattr: &'static str,
    ) -> io::Result<Vec<Option<(Metadata, Bytes)>>> {
        self.query("describe", "/".into(), move |fs, cell, directory| {
            cell.check_access_to(fs.ids(), directory, SEARCH)?;
            let screen = |(attr, value): (_, Bytes)| {
                let is_shown = value.is_empty() || cell.check_access_to(fs.ids(), &attr, READ).is_ok();
                (Metadata(attr), if is_shown { value } else { Bytes::new() })
            };
            Ok(cell
                .client
                .masters
                .gateway()
                .describe_names(directory.inode, &names, xattr)?
                .into_iter()
                .map(|described| described.map(screen))
                .collect())
        })
    }
}
