//! Topology requests: the administrator-supplied locations of machines that do not report their own.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, Topology};

use crate::group::Group;
use crate::registry::Registry;
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{decode, rejected, require_version};

/// Replies to a topology request, or returns the command to propose.
pub(crate) fn dispatch(
    cluster: &Cluster,
    group: &Group,
    now: Duration,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    require_version(group.state(), FormatVersion::ADMINISTRATION, "topologies")?;
    match kind {
        pb::GetTopologyRequest::KIND => respond(&reply(&cluster.registry, &group.state().topology())),
        pb::SetTopologyRequest::KIND => set(group, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn set(group: &Group, request: &pb::SetTopologyRequest) -> Result<Action, CallError> {
    let topology = Topology::parse(&request.text);
    let topology = topology.or_else(|error| rejected(error.to_string()))?;
    if request.dry_run {
        // Preview the result in a temporary registry.
        let mut registry = Registry::default();
        registry.set_topology(topology.clone(), &group.state().servers());
        return respond(&reply(&registry, &topology));
    }
    let command = Box::new(Command::from(ClusterCommand::SetTopology { topology }));
    Ok(Action::Propose { cell: group.cell(), request: None, command, context: Context::Topology })
}

/// Returns the topology and the resulting locations of the chunkservers.
pub(crate) fn reply(registry: &Registry, topology: &Topology) -> pb::TopologyReply {
    let place = |(_, server): (_, &crate::registry::KnownServer)| pb::ServerSite {
        name: server.name.clone(),
        address: server.address.clone(),
        region: server.place.region.clone(),
        rack: server.place.rack.clone(),
    };
    pb::TopologyReply { text: topology.to_string(), servers: registry.iter().map(place).collect() }
}
