//! The fields and errors that several kinds of replies share.

use mooseng_meta::history::Author;
use mooseng_meta::{Member, MetaState, Reply};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::quota::{Account, QuotaSummary};
use mooseng_types::{Attributes, FsError, ServerId};

use super::cluster::Cluster;
use crate::group::Group;
use crate::lease::Rights;

/// Reports a response of the wrong type, which is a bug, as an I/O error instead of a wrong result.
pub(super) fn mismatched(response: &Reply) -> CallError {
    tracing::error!(?response, "a command returned the wrong type of response; replying with an I/O error");
    CallError::Refused(FsError::Io)
}

pub(super) fn attr_reply(attr: Attributes, leased: bool) -> pb::AttrReply {
    pb::AttrReply { attr: Some(attr.into()), leased, ..Default::default() }
}

/// Returns the attributes of an object together with the session's rights on it.
pub(super) fn leased_attr_reply(attr: Attributes, rights: Rights) -> pb::AttrReply {
    let delegated = rights.intersects(Rights::BUFFER);
    pb::AttrReply { delegated, ..attr_reply(attr, rights.intersects(Rights::CACHE)) }
}

pub(super) fn addresses(
    cluster: &Cluster,
    state: &MetaState,
    known: Vec<(ServerId, String)>,
) -> Vec<pb::ServerAddress> {
    let has_regions = state.regions().is_enabled();
    let address = |(server, address): (ServerId, String)| pb::ServerAddress {
        server: server.raw(),
        address,
        region: if has_regions { cluster.registry.region_of(server).to_owned() } else { String::new() },
    };
    known.into_iter().map(address).collect()
}

/// Returns the error for a chunk whose servers are not yet known here. Proceeding without them would treat their copies
/// as lost.
pub(super) fn unknown_servers() -> CallError {
    let message = "this master does not know the chunk's servers yet".into();
    CallError::Unavailable { message }
}

/// Returns the addresses of all masters in the group.
pub(super) fn master_addresses(group: &Group) -> Vec<String> {
    group.members().members.iter().map(|member| member.address.clone()).collect()
}

/// Returns what clients and chunkservers need to know about regions, or `None` in a cluster with one site.
pub(super) fn region_map(group: &Group) -> Option<pb::RegionMap> {
    let regions = group.state().regions();
    let site = |member: &Member| pb::MasterSite {
        address: member.address.clone(),
        region: regions.of_master(member.id.number()).to_owned(),
    };
    (regions.is_enabled() || !group.rtt_max().is_zero()).then(|| pb::RegionMap {
        rtt_max_ms: group.rtt_max().as_millis() as u32,
        regions: regions.layout.regions.iter().map(Into::into).collect(),
        state: pb::RegionState::of(&regions.layout, &regions.state).into(),
        degraded: regions.state.degraded().unwrap_or_default().to_owned(),
        masters: group.members().members.iter().map(site).collect(),
        generation: regions.generation,
    })
}

/// Returns the cluster's regions for a client of `group`. It lists only that group's masters.
pub(super) fn region_map_for(root: &Group, group: &Group) -> Option<pb::RegionMap> {
    let mut map = region_map(root)?;
    map.masters.retain(|site| group.members().members.iter().any(|member| member.address == site.address));
    Some(map)
}

pub(crate) fn author(given: &Author) -> schema::Author {
    schema::Author { client: given.client.to_string(), user: given.user }
}

/// Returns the notice for a client; `None` if the cell never had a quota.
pub(super) fn quota_notice(
    state: &MetaState,
    recalled: impl IntoIterator<Item = Account>,
) -> Option<pb::QuotaNotice> {
    let QuotaSummary { generation, has_directories, has_owners } = state.accounts().quota_summary();
    let recalled = recalled.into_iter().map(Into::into).collect();
    (generation > 0).then_some(pb::QuotaNotice { generation, has_directories, has_owners, recalled })
}
