//! Batch requests, which carry several changes.

use std::time::Duration;

use mooseng_meta::{BATCH_MAX, CommandBatch, DeferredChange, DelegatedOp, Response};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change as Item;
use mooseng_protocol::status::CallError;
use mooseng_types::{InodeId, TimeNs};
use prost::Message as _;

use super::changes::ChangeRequest;
use crate::group::Group;
use crate::lease::{CreatorRights, Rights};
use crate::service::Service;
use crate::service::dispatch::{Context, at_most};
use crate::service::reply::{apply_side_effects, mismatched};

const _: () = assert!(BATCH_MAX == mooseng_protocol::limits::BATCH_MAX, "clients rely on this limit");
const _: () = assert!(CommandBatch::LEN_MAX == LARGE_BATCH_MAX, "clients rely on this limit");

impl TryFrom<pb::BatchRequest> for ChangeRequest {
    type Error = CallError;

    /// Ignores the request identity in the individual changes; that of the batch applies.
    fn try_from(it: pb::BatchRequest) -> Result<Self, CallError> {
        at_most(it.changes.len(), LARGE_BATCH_MAX, "changes")?;
        let (mut commands, mut contexts) = (Vec::new(), Vec::new());
        for change in it.changes {
            let meta = it.meta;
            let ChangeRequest { command, mut context, .. } =
                match change.change.ok_or(BadMessage { field: "changes" })? {
                    Item::Create(it) => pb::CreateRequest { meta, ..it }.try_into()?,
                    Item::Link(it) => pb::LinkRequest { meta, ..it }.try_into()?,
                    Item::Unlink(it) => pb::UnlinkRequest { meta, ..it }.try_into()?,
                    Item::Rmdir(it) => pb::RmdirRequest { meta, ..it }.try_into()?,
                    Item::Rename(it) => pb::RenameRequest { meta, ..it }.try_into()?,
                    Item::SetAttr(it) => pb::SetAttrRequest { meta, ..it }.try_into()?,
                    Item::SetXattr(it) => pb::SetXattrRequest { meta, ..it }.try_into()?,
                    Item::RemoveXattr(it) => pb::RemoveXattrRequest { meta, ..it }.try_into()?,
                    Item::WriteInline(it) => pb::WriteInlineRequest { meta, ..it }.try_into()?,
                    Item::CommitWrite(it) => pb::CommitWriteRequest { meta, ..it }.try_into()?,
                    Item::CommitPacked(it) => super::packed::commit(meta, it),
                };
            commands.push(match (change.made_ns.map(TimeNs::from_raw), change.inode) {
                (Some(made_at), Some(inode)) => {
                    if let Context::Creation(creation) = &mut context {
                        creation.is_late = true;
                    }
                    let objects = (InodeId::from_raw(inode), change.replaced.map(InodeId::from_raw));
                    DelegatedOp::new(command, objects, made_at)?.into()
                }
                (Some(made_at), None) => {
                    DeferredChange::new(command, made_at, change.content_version)?.into()
                }
                (None, None) => command,
                (None, Some(_)) => return Err(BadMessage { field: "made_ns" }.into()),
            });
            contexts.push(context);
        }
        Ok(ChangeRequest::new(it.meta, CommandBatch::new(commands)?, Context::Batch(contexts)))
    }
}

/// Builds the reply to a batch.
pub(crate) fn reply(
    service: &mut Service,
    group: &Group,
    now: Duration,
    contexts: &[Context],
    responses: Vec<Response>,
) -> Result<Vec<u8>, CallError> {
    let mut answers = Vec::with_capacity(responses.len());
    for (context, response) in contexts.iter().zip(responses) {
        apply_side_effects(service, group, now, context, &response);
        answers.push(match response {
            Response::Done => {
                let names_delegated = match context {
                    Context::EntryChange(names) => service.delegate_entries(group.state(), now, names),
                    _ => false,
                };
                pb::BatchAnswer { names_delegated, ..Default::default() }
            }
            Response::Attr(attr) => {
                let CreatorRights { object, parent } = match context {
                    Context::Creation(creation) => {
                        service.delegate_to_creator(group.state(), now, creation, &attr)
                    }
                    _ => CreatorRights::default(),
                };
                let attr = Some(attr.into());
                pb::BatchAnswer {
                    attr,
                    refusal: 0,
                    delegated: object.intersects(Rights::BUFFER),
                    names_delegated: parent.intersects(Rights::BUFFER_ENTRIES),
                }
            }
            Response::Refused(error) => pb::BatchAnswer { refusal: error.code(), ..Default::default() },
            response => return Err(mismatched(&response)),
        });
    }
    Ok(pb::BatchReply { answers }.encode_to_vec())
}
