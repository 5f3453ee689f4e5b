//! Creates, expands and deletes volumes.
//!
//! A volume exists exactly while its directory has the entry `data`. One atomic step creates that entry, and one renames
//! it. Whatever else is in the directory is unfinished or deleted, and only that is ever removed.

use std::io::ErrorKind;

use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::{Account, UNLIMITED};
use tonic::Status;

use super::names::Kind;
use super::{Store, snapshots};
use crate::id::{DATA, Id, Label, SnapshotId, VOLUMES};
use crate::request::Capacity;
use crate::status::{During as _, again, is_final, unless};

/// The names of a clone until it is complete, and of the data during its removal.
const NEW: &str = "new";
const DELETED: &str = "deleted";
/// No cell reaches this limit. Without one, `df -i` and the kubelet would show the inodes of the whole cell.
const INODES: u64 = u32::MAX as u64;

/// What a volume is copied from.
#[derive(Debug)]
pub(crate) enum Source {
    Volume(Id),
    Snapshot(SnapshotId),
}

#[derive(Debug)]
pub(crate) struct NewVolume {
    pub(crate) capacity: Capacity,
    /// `None` keeps the class of the export's directory, or the classes of the source.
    pub(crate) class: Option<String>,
    pub(crate) source: Option<Source>,
}

impl NewVolume {
    fn terms(&self) -> String {
        let source = match &self.source {
            None => String::new(),
            Some(Source::Volume(id)) => id.to_string(),
            Some(Source::Snapshot(id)) => id.to_string(),
        };
        format!("class={} source={source}", self.class.as_deref().unwrap_or_default())
    }
}

impl Store {
    /// Returns the volume's id and size.
    pub(crate) fn create_volume(&self, label: Label, new: &NewVolume) -> Result<(Id, u64), Status> {
        let id = self.reserve(Kind::Volume, Id { label, tag: SystemEntropy.next_u64() }, &new.terms())?;
        // The caller does not know the id yet, so it could never delete what remains under it. Errors therefore make it
        // repeat the call, and a final one is returned only after everything is removed.
        if self.find(&id.entry(DATA)).map_err(again)?.is_none()
            && let Err(error) = self.build(&id, new)
        {
            if is_final(&error) {
                self.clear(&id).and_then(|()| self.release(Kind::Volume, &id)).map_err(again)?;
            }
            return Err(error);
        }
        let Capacity { least, most, wanted } = new.capacity;
        match self.size(&id).map_err(again)? {
            None => self.set_quota(&id, wanted, Some(INODES)).map(|()| (id, wanted)).map_err(again),
            Some(size) if (least..=most).contains(&size) => Ok((id, size)),
            Some(size) => Err(Status::already_exists(format!("the name belongs to {id}, with {size} bytes"))),
        }
    }

    /// Returns the size, which never shrinks.
    pub(crate) fn expand_volume(&self, id: &Id, capacity: Capacity) -> Result<u64, Status> {
        match self.size(id)? {
            Some(size) if size > capacity.most => {
                Err(Status::out_of_range(format!("{id} has {size} bytes already")))
            }
            Some(size) if size >= capacity.wanted => Ok(size),
            _ => self.set_quota(id, capacity.wanted, None).map(|()| capacity.wanted),
        }
    }

    pub(crate) fn delete_volume(&self, id: &Id) -> Result<(), Status> {
        self.check_unprotected(id)?;
        self.release(Kind::Volume, id)?;
        let renamed = unless(&[ErrorKind::NotFound], self.fs.rename(id.entry(DATA), id.entry(DELETED)));
        if renamed.during(format_args!("rename the data of {id}"))?.is_some() {
            tracing::info!(volume = %id, "deleting a volume");
        }
        self.clear(id)
    }

    /// Refuses a deletion that the volume's root would stop, while the volume is still whole.
    fn check_unprotected(&self, id: &Id) -> Result<(), Status> {
        let path = id.entry(DATA);
        let found =
            unless(&[ErrorKind::NotFound], self.fs.metadata(&path)).during(format_args!("look up {path}"))?;
        let Some(data) = found else { return Ok(()) };
        let refuse = |cause: &str| Err(Status::failed_precondition(format!("{path} in the export {cause}")));
        if !data.flags().restrictions().is_empty() {
            return refuse("is protected: run `chattr -ia` on it");
        }
        if snapshots::list(&self.masters, data.inode)?
            .iter()
            .any(|snapshot| snapshot.origin() != pb::SnapshotOrigin::Clone)
        {
            return refuse(
                "has snapshots of an administrator: remove them with `mooseng snapshot remove DIR NAME`",
            );
        }
        Ok(())
    }

    /// Creates the entry `data`.
    fn build(&self, id: &Id, new: &NewVolume) -> Result<(), Status> {
        tracing::info!(volume = %id, terms = new.terms(), "creating a volume");
        self.make_directory(VOLUMES, 0o700)?;
        self.make_directory(&id.directory(), 0o700)?;
        if let Some(class) = &new.class {
            let set = self.fs.set_class(id.directory(), class).during(format_args!("set the class {class}"));
            set.map_err(
                |error| if is_final(&error) { Status::invalid_argument(error.message()) } else { error },
            )?;
        }
        // Pods of any user can write to a new volume, as to an `emptyDir`.
        let Some(source) = &new.source else { return self.make_directory(&id.entry(DATA), 0o777) };
        if self.find(&id.entry(NEW))?.is_none() {
            self.copy(source, id, new.capacity.wanted)?;
        }
        if new.class.is_some() {
            self.pass_class_on(id, &id.entry(NEW))
                .during(format_args!("set the class of the files of {id}"))?;
        }
        self.fs.rename(id.entry(NEW), id.entry(DATA)).during(format_args!("complete {id}"))
    }

    fn copy(&self, source: &Source, id: &Id, size: u64) -> Result<(), Status> {
        let path = match source {
            Source::Volume(id) => id.entry(DATA),
            Source::Snapshot(id) => self.check_in_primary(id).map(|()| id.data())?,
        };
        let used = self.used_bytes(self.directory(&path)?).map_err(again)?;
        if used > size {
            return Err(Status::out_of_range(format!(
                "the source has {used} bytes: request at least that size"
            )));
        }
        let cloned = self.trees().clone_tree_as(id.tag, path.as_bytes(), id.entry(NEW).as_bytes(), &());
        cloned.map(drop).during(format_args!("clone {path}"))
    }

    /// Returns the byte limit of a volume's quota, or `None` if it has none yet. Fails if the volume does not exist.
    fn size(&self, id: &Id) -> Result<Option<u64>, Status> {
        let data = self.directory(&id.entry(DATA))?;
        let around = self.masters.call_leader(&pb::GetQuotasRequest { inode: data.raw(), owners: false });
        let is_own = |quota: &pb::QuotaStatus| {
            quota::account(quota.account).is_ok_and(|account| account == Account::Directory(data))
        };
        let own = around.during(format_args!("get the quota of {id}"))?.quotas.into_iter().find(is_own);
        Ok(own.and_then(|quota| quota.hard).map(|limit| limit.bytes).filter(|bytes| *bytes != UNLIMITED))
    }

    /// Sets the volume's size. As on a disk, the holes of sparse files take none of the size.
    fn set_quota(&self, id: &Id, bytes: u64, hard_inodes: Option<u64>) -> Result<(), Status> {
        let request = schema::SetQuotaRequest {
            account: Some(pb::QuotaAccount::default()),
            path: id.entry(DATA).into(),
            hard_bytes: Some(bytes),
            hard_inodes,
            counts_allocated: Some(true),
            ..Default::default()
        };
        self.masters.call_leader(&request).map(drop).during(format_args!("set the quota of {id}"))
    }
}
