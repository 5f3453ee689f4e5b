//! The node service: binds volumes from the shared mount into pods. It has no state besides the kernel's mount table.

mod bind;
mod usage;

use std::path::PathBuf;
use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::calls::{Calls, Reply};
use crate::config::Config;
use crate::id::Volume;
use crate::request::Restrictions;
use crate::wire::{self, Empty, NodeRpc};

#[derive(Debug)]
pub(crate) struct Node {
    config: Arc<Config>,
    changes: Calls,
    /// Queries block during an outage. They are tracked apart from the changes, so that they cannot keep pods from
    /// ending.
    queries: Calls,
}

impl Node {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self { config, changes: Calls::default(), queries: Calls::default() }
    }
}

fn target(text: String) -> Result<PathBuf, Status> {
    let path = PathBuf::from(text);
    if !path.is_absolute() || path.file_name().is_none() {
        return Err(Status::invalid_argument("the target is missing, or no absolute path"));
    }
    Ok(path)
}

#[tonic::async_trait]
impl wire::node_server::Node for Node {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<wire::ServiceCapabilities> {
        Ok(Response::new(wire::ServiceCapabilities::of([NodeRpc::GetVolumeStats])))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Reply<wire::NodeInfo> {
        Ok(Response::new(wire::NodeInfo { node_id: self.config.node_id.clone() }))
    }

    async fn node_publish_volume(&self, request: Request<wire::PublishRequest>) -> Reply<Empty> {
        let wire::PublishRequest { volume_id, target_path, volume_capability, readonly } =
            request.into_inner();
        let volume = Volume::parse(&volume_id)?;
        let target = target(target_path)?;
        let capability = volume_capability
            .ok_or_else(|| Status::invalid_argument("the volume's capability is missing"))?;
        let mut restrictions = Restrictions::of(&capability)?;
        restrictions.read_only |= readonly;
        let path = volume.data()?;
        let shared = self.config.mount_point();
        let object = format!("{target:?}");
        self.changes
            .run(object, move || bind::publish(&shared, &path, &target, restrictions).map(|()| Empty {}))
            .await
    }

    async fn node_unpublish_volume(&self, request: Request<wire::UnpublishRequest>) -> Reply<Empty> {
        let wire::UnpublishRequest { volume_id, target_path } = request.into_inner();
        if volume_id.is_empty() {
            return Err(Status::invalid_argument("the volume's id is missing"));
        }
        let target = target(target_path)?;
        self.changes.run(format!("{target:?}"), move || bind::unpublish(&target).map(|()| Empty {})).await
    }

    async fn node_get_volume_stats(&self, request: Request<wire::StatsRequest>) -> Reply<wire::StatsReply> {
        let wire::StatsRequest { volume_id, volume_path } = request.into_inner();
        if volume_path.is_empty() {
            return Err(Status::invalid_argument("the volume's path is missing"));
        }
        let path = Volume::parse(&volume_id)?.data()?;
        let shared = self.config.mount_point();
        let query = format!("the usage of {volume_path:?}");
        let measure = move || {
            let volume = bind::published(&shared, &path, volume_path.as_ref())?;
            Ok(wire::StatsReply { usage: usage::of(&volume)?.into() })
        };
        self.queries.run(query, measure).await
    }
}
