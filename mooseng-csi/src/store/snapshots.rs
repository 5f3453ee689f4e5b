//! Creates and deletes snapshots. They are taken of a volume's directory, which therefore outlasts its `data`.

use std::io::ErrorKind;

use mooseng_admin::{Cluster, Masters, until_taken};
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_protocol::pb;
use mooseng_types::{InodeId, TimeNs};
use tonic::{Code, Status};

use super::Store;
use super::names::Kind;
use crate::id::{DATA, Id, Label, SnapshotId};
use crate::status::{During as _, again, is_final, unless};

#[derive(Debug)]
pub(crate) struct TakenSnapshot {
    pub(crate) id: SnapshotId,
    pub(crate) created: TimeNs,
    /// The least size of a volume that is restored from it; 0 if that is unknown.
    pub(crate) bytes: u64,
}

impl Store {
    pub(crate) fn create_snapshot(&self, label: Label, volume: Id) -> Result<TakenSnapshot, Status> {
        let own = Id { label, tag: SnapshotId::tag(self.masters.cell(), SystemEntropy.next_u64()) };
        let id = SnapshotId { own: self.reserve(Kind::Snapshot, own, &format!("source={volume}"))?, volume };
        // An earlier attempt has reserved the name while another cell was the primary.
        if id.cell() != self.masters.cell() {
            return self.recall_from_former_primary(id).map_err(again);
        }
        let refusal = match status(&self.masters, &id).map_err(again)? {
            Some(_) => None,
            None => self.take(&id).err(),
        };
        // The outcome follows from whether the masters list the snapshot, whether its `data` is visible, and any error
        // from taking it. A snapshot without `data` was taken after the deletion of its volume had begun.
        match (status(&self.masters, &id).map_err(again)?, self.find(&id.data()).map_err(again)?, refusal) {
            (Some(status), Some(data), _) => {
                let bytes = self.used_bytes(data).map_err(again)?;
                Ok(TakenSnapshot { id, created: TimeNs::from_raw(status.created_ns), bytes })
            }
            (_, _, Some(error)) if !is_final(&error) => Err(error),
            (Some(_), None, _) if self.find(&id.volume.entry(DATA)).map_err(again)?.is_some() => {
                Err(Status::unavailable(format!("{} is not visible yet", id.data())))
            }
            (None, Some(_), _) => Err(Status::unavailable(format!("snapshot {id} is not listed yet"))),
            (_, None, refusal) => {
                self.delete_snapshot(&id).map_err(again)?;
                Err(refusal.unwrap_or_else(|| Status::not_found(format!("{} has been deleted", id.volume))))
            }
        }
    }

    pub(crate) fn delete_snapshot(&self, id: &SnapshotId) -> Result<(), Status> {
        if let Some(masters) = self.masters_of(id)? {
            remove(&masters, id)?;
        }
        unless(&[ErrorKind::NotFound], self.fs.remove_file(id.mark())).during(format_args!("unmark {id}"))?;
        self.remove_if_unused(&id.volume)?;
        self.release(Kind::Snapshot, &id.own)
    }

    /// Answers a call that is repeated after a promotion. The snapshot's files, and so its size, are out of reach.
    fn recall_from_former_primary(&self, id: SnapshotId) -> Result<TakenSnapshot, Status> {
        if let Some(masters) = self.masters_of(&id)?
            && let Some(found) = status(&masters, &id)?
        {
            return Ok(TakenSnapshot { id, created: TimeNs::from_raw(found.created_ns), bytes: 0 });
        }
        self.delete_snapshot(&id)?;
        Err(Status::unavailable("the primary has changed before the snapshot was taken"))
    }

    /// Returns the masters of a snapshot's cell, unless that has been removed.
    fn masters_of(&self, id: &SnapshotId) -> Result<Option<Masters>, Status> {
        if id.cell() == self.masters.cell() {
            return Ok(Some(self.masters.clone()));
        }
        let cluster = Cluster::fetch(&self.masters).during("find the former primary")?;
        Ok(cluster.info(id.cell()).map(|_| cluster.masters(id.cell())))
    }

    pub(super) fn check_in_primary(&self, id: &SnapshotId) -> Result<(), Status> {
        if id.cell() == self.masters.cell() {
            return Ok(());
        }
        Err(Status::not_found(format!("snapshot {id} is in {}, which is no longer the primary", id.cell())))
    }

    fn take(&self, id: &SnapshotId) -> Result<(), Status> {
        // This fails if the volume has been deleted.
        self.directory(&id.volume.entry(DATA))?;
        tracing::info!(snapshot = %id, "taking a snapshot");
        unless(&[ErrorKind::AlreadyExists], self.fs.symlink(id.to_string(), id.mark()))
            .during(format_args!("mark {id}"))?;
        let request = pb::CreateSnapshotRequest {
            path: id.volume.directory().into(),
            name: id.own.to_string().into(),
            token: id.own.tag,
            ..Default::default()
        };
        let taken = until_taken(
            || self.masters.call_leader(&request),
            |notice| tracing::warn!(snapshot = %id, notice),
        );
        taken.map(drop).during(format_args!("take snapshot {id}"))
    }
}

fn remove(masters: &Masters, id: &SnapshotId) -> Result<(), Status> {
    let Some(found) = status(masters, id)? else { return Ok(()) };
    tracing::info!(snapshot = %id, "deleting a snapshot");
    match masters.call_leader(&pb::RemoveSnapshotRequest { number: found.number }) {
        // A request that was sent again finds it gone.
        Err(_) if status(masters, id)?.is_none() => Ok(()),
        removed => removed.map(drop).during(format_args!("remove snapshot {id}")),
    }
}

fn status(masters: &Masters, id: &SnapshotId) -> Result<Option<pb::SnapshotStatus>, Status> {
    let request = pb::FindDirectoryRequest { path: id.volume.directory().into() };
    let directory = match masters.call_leader(&request).during(format_args!("find {}", id.volume)) {
        Err(error) if error.code() == Code::NotFound => return Ok(None),
        found => InodeId::from_raw(found?.inode),
    };
    let name = id.own.to_string();
    Ok(list(masters, directory)?.into_iter().find(|snapshot| snapshot.name == name))
}

/// Returns the snapshots of a directory, which has at most 4,096.
pub(super) fn list(masters: &Masters, directory: InodeId) -> Result<Vec<pb::SnapshotStatus>, Status> {
    let mut all: Vec<pb::SnapshotStatus> = Vec::new();
    loop {
        let request = pb::ListSnapshotsRequest {
            after: all.last().map_or(0, |snapshot| snapshot.number),
            directory: directory.raw(),
        };
        match masters.call_leader(&request).during("list the snapshots")?.snapshots {
            page if page.is_empty() => return Ok(all),
            page => all.extend(page),
        }
    }
}
