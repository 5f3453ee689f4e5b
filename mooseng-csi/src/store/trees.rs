//! The work on whole trees in a volume's directory: their class, and their removal.

use std::io::{self, ErrorKind};
use std::path::Path;

use mooseng_client::FileSystem;
use mooseng_protocol::pb;
use mooseng_tree::Trees;
use mooseng_types::{FileKind, InodeFlags};
use tonic::Status;

use super::{Store, snapshots};
use crate::id::{DATA, Id, MARK};
use crate::status::{During as _, again, unless};

impl Store {
    pub(super) fn trees(&self) -> Trees {
        Trees::new(self.masters.clone())
    }

    /// Gives a clone the class of its volume's directory. The top gets it last, and so shows that all is done.
    pub(super) fn pass_class_on(&self, id: &Id, clone: &str) -> io::Result<()> {
        let class = self.fs.class(id.directory())?;
        if self.fs.class(clone)? == class {
            return Ok(());
        }
        self.walk(clone, |fs, path| fs.set_class(path, &class))
    }

    /// Empties the directory of a volume that has no `data`, except for the marks of its snapshots.
    pub(super) fn clear(&self, id: &Id) -> Result<(), Status> {
        let listed = self.fs.read_dir(id.directory()).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in
            unless(&[ErrorKind::NotFound], listed).during(format_args!("list {id}"))?.unwrap_or_default()
        {
            match &*entry.file_name().to_string_lossy() {
                DATA => return Err(Status::unavailable(format!("another controller has completed {id}"))),
                name if name.starts_with(MARK) => {}
                name => self.remove(&id.entry(name))?,
            }
        }
        self.remove_if_unused(id)
    }

    /// Removes a volume's directory, unless it has data or snapshots. Whichever deletion comes last thus removes it.
    pub(super) fn remove_if_unused(&self, id: &Id) -> Result<(), Status> {
        let kept = [ErrorKind::NotFound, ErrorKind::ResourceBusy, ErrorKind::DirectoryNotEmpty];
        unless(&kept, self.fs.remove_dir(id.directory())).map(drop).during(format_args!("remove {id}"))
    }

    fn remove(&self, path: &str) -> Result<(), Status> {
        let action = format!("remove {path}");
        self.release_for_clones(path)?;
        let attempt = || self.trees().remove_tree(path.as_bytes(), &());
        let kind = |error: &mooseng_tree::Error| error.downcast_ref::<io::Error>().map(io::Error::kind);
        let mut removed = attempt();
        // Inode flags such as immutable must not keep a volume from being deleted, just as they would not keep a disk
        // from it. Clear them and try again.
        if removed.as_ref().is_err_and(|error| kind(error) == Some(ErrorKind::PermissionDenied)) {
            self.walk(path, clear_flags).during(&action)?;
            removed = attempt();
        }
        match removed {
            Err(error) if kind(&error) == Some(ErrorKind::ResourceBusy) => {
                Err(Status::failed_precondition(format!(
                    "{action}: {:#}; a clone is using it, or it has a snapshot that `mooseng snapshot list` shows",
                    anyhow::Error::new(error)
                )))
            }
            removed => removed.map(drop).during(action).map_err(again),
        }
    }

    /// Removes the temporary snapshots of clones that can no longer start. The masters refuse to remove one that a job
    /// reads, so errors are ignored.
    fn release_for_clones(&self, path: &str) -> Result<(), Status> {
        let Some(directory) = self.find(path)? else { return Ok(()) };
        let all = snapshots::list(&self.masters, directory)?;
        for snapshot in all.iter().filter(|snapshot| snapshot.origin() == pb::SnapshotOrigin::Clone) {
            self.masters.call_leader(&pb::RemoveSnapshotRequest { number: snapshot.number }).ok();
        }
        Ok(())
    }

    /// Visits the files and directories of a tree, each directory after its entries. No path grows with the depth.
    fn walk(&self, top: &str, visit: impl Fn(&FileSystem, &Path) -> io::Result<()>) -> io::Result<()> {
        let enter = |directory: FileSystem| directory.read_dir("/").map(|entries| (directory, entries));
        let mut stack = vec![enter(self.fs.with_root(top)?)?];
        while let Some((directory, entries)) = stack.last_mut() {
            match entries.next().transpose()? {
                Some(entry) if entry.kind() == FileKind::File => visit(directory, entry.path())?,
                Some(entry) if entry.kind() == FileKind::Directory => {
                    let below = enter(directory.with_root(entry.path())?)?;
                    stack.push(below);
                }
                Some(_) => {}
                None => {
                    visit(directory, "/".as_ref())?;
                    stack.pop();
                }
            }
        }
        Ok(())
    }
}

fn clear_flags(fs: &FileSystem, path: &Path) -> io::Result<()> {
    let is_flagged = !fs.metadata(path)?.flags().restrictions().is_empty();
    if is_flagged { fs.set_flags(path, InodeFlags::NONE) } else { Ok(()) }
}
