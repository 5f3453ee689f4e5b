//! The calls of backups, with the administrator's credentials.

use mooseng_master::backup::nodes::{Node, Nodes, REPLY_TIMEOUT};
use mooseng_master::backup::stored::Survey;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;

use super::{Masters, cluster_status};

impl Nodes for Masters {
    fn request<R: Rpc>(&self, node: Node<'_>, request: &R) -> Result<R::Reply, CallError> {
        if self.caller.hello.role() != pb::Role::Admin {
            let message = "backups need an administrator: run this command on a master, or use --key-file or --cert-file";
            return Err(CallError::Rejected { message: message.into() });
        }
        match node {
            Node::Master(address, cell) => self.with_cell(cell).call(address, request, REPLY_TIMEOUT),
            Node::Server(address) => self.call_node(Role::Chunkserver, address, request, REPLY_TIMEOUT),
        }
    }
}

/// Asks all registered chunkservers for their backups.
pub(crate) fn survey_backups(masters: &Masters) -> anyhow::Result<Survey> {
    let servers: Vec<String> = cluster_status(masters)?.servers.into_iter().map(|it| it.address).collect();
    Ok(Survey::of(masters, &servers))
}
