//! The list of masters in a configuration file.

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use toml::Value;

/// Returns what clients and chunkservers are to try, in order.
pub(crate) fn master_addresses(masters: &[pb::JoinPeer], detours: &[String]) -> Vec<String> {
    detours.iter().chain(masters.iter().map(|master| &master.address)).cloned().collect()
}

/// Returns the key that lists the masters in a role's configuration, and its value. See [`super::setup::Membership::detours`].
pub(crate) fn master_list(
    role: Role,
    masters: &[pb::JoinPeer],
    detours: &[String],
) -> (&'static str, String) {
    let text = |text: &str| Value::from(text);
    if role != Role::Master {
        return ("masters", Value::from(master_addresses(masters, detours)).to_string());
    }
    let peer = |peer: &pb::JoinPeer| {
        format!("  {{ id = {}, name = {}, address = {} }},\n", peer.id, text(&peer.name), text(&peer.address))
    };
    ("peers", format!("[\n{}]", masters.iter().map(peer).collect::<String>()))
}
