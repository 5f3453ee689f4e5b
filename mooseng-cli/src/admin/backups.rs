//! The calls of backups, with the administrator's credentials.

use mooseng_master::backup::nodes::{Node, Nodes, REPLY_TIMEOUT};
use mooseng_master::backup::stored::Survey;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;

use super::{Masters, cluster_status};

/// Reaches masters and chunkservers with the credentials of a [`Masters`].
pub(crate) struct BackupNodes<'a>(pub(crate) &'a Masters);

impl Nodes for BackupNodes<'_> {
    fn request<R: Rpc>(&self, node: Node<'_>, request: &R) -> Result<R::Reply, CallError> {
        if !self.0.is_administrator() {
            let message = format!("backups need an administrator: {}", self.0.admin_remedy());
            return Err(CallError::Rejected { message });
        }
        match node {
            Node::Master(address, cell) => self.0.with_cell(cell).call(address, request, REPLY_TIMEOUT),
            Node::Server(address) => self.0.call_node(Role::Chunkserver, address, request, REPLY_TIMEOUT),
        }
    }
}

/// Asks all registered chunkservers for their backups.
pub(crate) fn survey_backups(masters: &Masters) -> anyhow::Result<Survey> {
    let servers: Vec<String> =
        cluster_status(masters)?.servers.into_iter().map(|server| server.address).collect();
    Ok(Survey::of(&BackupNodes(masters), &servers))
}
