//! Batch requests, which carry several changes.

use mooseng_meta::{BATCH_MAX, CommandBatch, DeferredChange, DelegatedOp};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change as Item;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, InodeId, TimeNs};

use super::call::Call;
use super::operation::Change;
use crate::service::action::{ChangeRequest, Context};
use crate::service::decoding::{at_most, session_of};
use crate::service::screen::Screen;

const _: () = assert!(BATCH_MAX == mooseng_protocol::limits::BATCH_MAX, "clients rely on this limit");
const _: () = assert!(CommandBatch::LEN_MAX == LARGE_BATCH_MAX, "clients rely on this limit");

impl Change for pb::BatchRequest {
    const SINCE: FormatVersion = FormatVersion::IDENTITY;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// The objects of a delegated operation are checked when it is applied; nothing looks at them earlier.
    fn confine(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.changes.len(), LARGE_BATCH_MAX, "changes")?;
        for inode in self.changes.iter().filter_map(|change| change.inode) {
            // The result is not needed. `admits` records an object that the client may not name, so that the attempt is
            // counted.
            screen.admits(inode);
        }
        self.changes.iter_mut().filter_map(|change| change.change.as_mut()).try_for_each(
            |change| match change {
                Item::Create(request) => request.confine(screen),
                Item::Link(request) => request.confine(screen),
                Item::Unlink(request) => request.confine(screen),
                Item::Rmdir(request) => request.confine(screen),
                Item::Rename(request) => request.confine(screen),
                Item::SetAttr(request) => request.confine(screen),
                Item::SetXattr(request) => request.confine(screen),
                Item::RemoveXattr(request) => request.confine(screen),
                Item::WriteInline(request) => request.confine(screen),
                Item::CommitWrite(request) => request.confine(screen),
                Item::CommitPacked(request) => {
                    screen.mask(&mut request.inode);
                    Ok(())
                }
            },
        )
    }

    /// Ignores the request identity in the individual changes; that of the batch applies.
    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        at_most(self.changes.len(), LARGE_BATCH_MAX, "changes")?;
        let mut commands = Vec::new();
        let mut contexts = Vec::new();
        for change in self.changes {
            let meta = self.meta;
            let ChangeRequest { command, mut context, .. } =
                match change.change.ok_or(BadMessage { field: "changes" })? {
                    Item::Create(request) => super::names::create(pb::CreateRequest { meta, ..request })?,
                    Item::Link(request) => pb::LinkRequest { meta, ..request }.command(call)?,
                    Item::Unlink(request) => pb::UnlinkRequest { meta, ..request }.command(call)?,
                    Item::Rmdir(request) => pb::RmdirRequest { meta, ..request }.command(call)?,
                    Item::Rename(request) => pb::RenameRequest { meta, ..request }.command(call)?,
                    Item::SetAttr(request) => pb::SetAttrRequest { meta, ..request }.command(call)?,
                    Item::SetXattr(request) => pb::SetXattrRequest { meta, ..request }.command(call)?,
                    Item::RemoveXattr(request) => pb::RemoveXattrRequest { meta, ..request }.command(call)?,
                    Item::WriteInline(request) => pb::WriteInlineRequest { meta, ..request }.command(call)?,
                    Item::CommitWrite(request) => pb::CommitWriteRequest { meta, ..request }.command(call)?,
                    Item::CommitPacked(request) => super::packed::commit(meta, request),
                };
            // A change with a time is one that the client has already made locally. It is a delegated operation if it
            // also names its inode, and otherwise the write-back of a file's content or attributes.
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
            contexts.push(match context {
                Context::Attr | Context::Recalling(..) if change.ends_delegation => {
                    Context::Returning(session_of(meta))
                }
                other => other,
            });
        }
        Ok(ChangeRequest::new(self.meta, CommandBatch::new(commands)?, Context::Batch(contexts)))
    }
}
