//! The controller service: checks the requests, and passes them to the [store](crate::store).

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::calls::{Calls, Reply};
use crate::id::{Label, SnapshotId, Volume};
use crate::request::{self, Capacity};
use crate::status::again_if_missing;
use crate::store::{Connection, NewVolume, Source, Store};
use crate::wire::{self, ControllerRpc, Empty};

#[derive(Debug)]
pub(crate) struct Controller {
    connection: Arc<Connection>,
    calls: Calls,
}

impl Controller {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self { connection, calls: Calls::default() }
    }

    async fn run<T: Send + 'static>(
        &self,
        object: String,
        work: impl FnOnce(&Store) -> Result<T, Status> + Send + 'static,
    ) -> Reply<T> {
        let connection = Arc::clone(&self.connection);
        self.calls.run(object, move || work(&connection.store()?)).await
    }
}

fn source(content_source: &wire::ContentSource) -> Result<Source, Status> {
    match (&content_source.snapshot, &content_source.volume) {
        (Some(snapshot), None) => snapshot_id(&snapshot.snapshot_id)?
            .map(Source::Snapshot)
            .ok_or_else(|| Status::not_found("no snapshot has this id")),
        (None, Some(volume)) => Volume::parse(&volume.volume_id)?.dynamic().map(Source::Volume),
        _ => Err(Status::invalid_argument("the source of a volume is a snapshot or a volume")),
    }
}

/// Returns `None` if no snapshot can have this id.
fn snapshot_id(text: &str) -> Result<Option<SnapshotId>, Status> {
    match text {
        "" => Err(Status::invalid_argument("the snapshot's id is missing")),
        _ => Ok(SnapshotId::parse(text)),
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[tonic::async_trait]
impl wire::controller_server::Controller for Controller {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Reply<wire::ServiceCapabilities> {
        use ControllerRpc::{CloneVolume, CreateDeleteSnapshot, CreateDeleteVolume, ExpandVolume};
        let calls = [CreateDeleteVolume, CreateDeleteSnapshot, CloneVolume, ExpandVolume];
        Ok(Response::new(wire::ServiceCapabilities::of(calls)))
    }

    async fn create_volume(
        &self,
        volume_request: Request<wire::CreateVolumeRequest>,
    ) -> Reply<wire::CreateVolumeReply> {
        let request = volume_request.into_inner();
        let label = Label::of(&request.name)?;
        request::require_some(&request.volume_capabilities)?;
        request::check_all(&request.volume_capabilities)?;
        request::refuse_unknown(&request.mutable_parameters, "a volume has no mutable parameters")?;
        let new = NewVolume {
            capacity: Capacity::of(request.capacity_range.unwrap_or_default())?,
            class: request::class(request.parameters)?,
            source: request.volume_content_source.as_ref().map(source).transpose()?,
        };
        self.run(format!("volume {label}"), move |store| {
            let (id, bytes) = store.create_volume(label, &new)?;
            let volume_id = id.to_string();
            let content_source = request.volume_content_source;
            let volume = wire::Volume { capacity_bytes: signed(bytes), volume_id, content_source };
            Ok(wire::CreateVolumeReply { volume: Some(volume) })
        })
        .await
    }

    async fn delete_volume(&self, request: Request<wire::DeleteVolumeRequest>) -> Reply<Empty> {
        let id = match Volume::parse(&request.get_ref().volume_id)? {
            Volume::Unknown => return Ok(Response::new(Empty {})),
            volume => volume.dynamic()?,
        };
        self.run(format!("volume {}", id.label), move |store| {
            store.delete_volume(&id).map(|()| Empty {}).map_err(again_if_missing)
        })
        .await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<wire::ValidateRequest>,
    ) -> Reply<wire::ValidateReply> {
        let wire::ValidateRequest { volume_id, volume_capabilities } = request.into_inner();
        request::require_some(&volume_capabilities)?;
        let path = Volume::parse(&volume_id)?.data()?;
        self.run(format!("the check of {path:?}"), move |store| {
            store.directory(&path)?;
            Ok(match request::check_all(&volume_capabilities) {
                Ok(()) => wire::ValidateReply {
                    confirmed: Some(wire::Confirmed { volume_capabilities }),
                    message: String::new(),
                },
                Err(refusal) => wire::ValidateReply { confirmed: None, message: refusal.message().into() },
            })
        })
        .await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<wire::ExpandRequest>,
    ) -> Reply<wire::ExpandReply> {
        let wire::ExpandRequest { volume_id, capacity_range } = request.into_inner();
        let range = capacity_range.filter(|range| *range != wire::CapacityRange::default());
        let capacity = Capacity::of(range.ok_or_else(|| Status::invalid_argument("the size is missing"))?)?;
        let id = Volume::parse(&volume_id)?.dynamic()?;
        self.run(format!("volume {}", id.label), move |store| {
            Ok(wire::ExpandReply { capacity_bytes: signed(store.expand_volume(&id, capacity)?) })
        })
        .await
    }

    async fn create_snapshot(
        &self,
        request: Request<wire::CreateSnapshotRequest>,
    ) -> Reply<wire::CreateSnapshotReply> {
        let wire::CreateSnapshotRequest { source_volume_id, name, parameters } = request.into_inner();
        let label = Label::of(&name)?;
        request::refuse_unknown(&parameters, "a snapshot has none")?;
        let volume = Volume::parse(&source_volume_id)?.dynamic()?;
        self.run(format!("snapshot {label}"), move |store| {
            let taken = store.create_snapshot(label, volume)?;
            let (seconds, nanos) = taken.created.timespec();
            let snapshot = wire::Snapshot {
                size_bytes: signed(taken.bytes),
                snapshot_id: taken.id.to_string(),
                source_volume_id,
                creation_time: Some(wire::Timestamp { seconds, nanos: nanos.cast_signed() }),
                ready_to_use: true,
            };
            Ok(wire::CreateSnapshotReply { snapshot: Some(snapshot) })
        })
        .await
    }

    async fn delete_snapshot(&self, request: Request<wire::DeleteSnapshotRequest>) -> Reply<Empty> {
        let Some(id) = snapshot_id(&request.get_ref().snapshot_id)? else {
            return Ok(Response::new(Empty {}));
        };
        let object = format!("snapshot {}", id.own.label);
        self.run(object, move |store| store.delete_snapshot(&id).map(|()| Empty {}).map_err(again_if_missing))
            .await
    }
}
