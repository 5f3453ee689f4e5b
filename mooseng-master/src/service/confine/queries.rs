//! Screens reads, checks their permissions and filters their results.

use bytes::Bytes;
use mooseng_meta::{ConfineCommand, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_types::permission::{SEARCH, is_trusted_attribute};
use mooseng_types::{FileName, FsError};
use prost::Message as _;

use super::requests::Screened;
use super::{Guest, Screen, is_denial};
use crate::service::metadata::changes::inode;

impl Screen<'_> {
    /// Returns the command that makes these entries' objects visible by number, if any is not.
    fn record<'n>(
        &self,
        directory: u64,
        entries: impl Iterator<Item = (u64, &'n Bytes)>,
    ) -> Option<ConfineCommand> {
        let directory = inode(directory);
        let unrecorded = entries.filter(|(raw, name)| !self.view.is_recorded(inode(*raw), directory, name));
        let names: Vec<FileName> = unrecorded.filter_map(|(_, name)| FileName::parse(name).ok()).collect();
        (!names.is_empty()).then_some(ConfineCommand::RecordLinks { directory, names })
    }

    fn may_read(&self, content: &pb::LocateReply) -> bool {
        content.attr.as_ref().is_some_and(|attr| self.view.check_read(inode(attr.inode)).is_ok())
    }

    /// Returns the parent that an object shows. Like the root of a file system, the top of a visible tree is its own.
    fn shown_parent(&self, raw: u64, parent: u64) -> Option<u64> {
        let is_top = inode(raw) == self.view.confinement().root;
        if is_top { Some(raw) } else { Some(parent).filter(|parent| self.view.sees(inode(*parent))) }
    }
}

impl Screened for pb::LookupRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.parent);
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check_search(inode(self.parent))
    }

    fn filter(&self, reply: &mut pb::AttrReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.content.take_if(|content| !screen.may_read(content));
        screen.record(self.parent, reply.attr.iter().map(|attr| (attr.inode, &self.name)))
    }
}

impl Screened for pb::GetAttrRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        self.delegate = self.delegate && screen.may_buffer(self.inode);
        Ok(())
    }
}

impl Screened for pb::ReaddirRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        self.plus = self.plus && screen.view.check_access(inode(self.inode), SEARCH).is_ok();
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check_list(inode(self.inode))
    }

    fn filter(&self, reply: &mut pb::ReaddirReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.parent = screen.shown_parent(self.inode, reply.parent).unwrap_or(self.inode);
        reply.contents.retain(|content| screen.may_read(content));
        screen.record(self.inode, reply.entries.iter().map(|entry| (entry.inode, &entry.name)))
    }
}

impl Screened for pb::GetParentRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn filter(&self, reply: &mut pb::GetParentReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.parent = reply.parent.and_then(|parent| screen.shown_parent(self.inode, parent));
        None
    }
}

impl Screened for pb::ReadlinkRequest {
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }
}

impl Screened for pb::CheckSpaceRequest {
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }
}

impl Screened for pb::GetXattrRequest {
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check(inode(self.inode), |actor, attr, acl| actor.check_get_xattr(attr, acl, &self.name))
    }
}

impl Screened for pb::ListXattrRequest {
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn filter(&self, reply: &mut pb::ListXattrReply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        let is_squashed = screen.view.confinement().actor().is_some();
        reply.names.retain(|name| !(is_squashed && is_trusted_attribute(name)));
        None
    }
}

/// Implements [`Screened`] for requests whose replies have a file's data, or tokens for it.
macro_rules! reading_data {
    ($($request:ident)*) => {
        $(impl Screened for pb::$request {
            fn session(&self) -> u64 {
                self.session
            }

            fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
                screen.mask(&mut self.inode);
                Ok(())
            }

            fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
                screen.view.check_read(inode(self.inode))
            }
        })*
    };
}

reading_data! { OpenRequest LocateRequest MapDataRequest }

/// Returns a confined client's share of the `answer` to a follower read. Returns `None` if the client must ask the leader:
/// this state may lack the back-references that make an object visible, and only the leader can record them.
pub(in crate::service) fn answer_for_follower(
    (state, metrics): (&MetaState, &RpcMetrics),
    guest: &Guest,
    query: &Query,
    answer: impl Fn(&Query) -> Result<Vec<u8>, FsError>,
) -> Option<Result<Vec<u8>, FsError>> {
    fn run<R: Screened + Clone>(
        screen: &Screen<'_>,
        (request, subject): (&R, u64),
        answer: impl Fn(R) -> Result<Vec<u8>, FsError>,
    ) -> Option<Result<Vec<u8>, FsError>> {
        let mut request = request.clone();
        request.screen(screen).ok().filter(|()| screen.view.sees(inode(subject)))?;
        let body = match request.check(screen).and_then(|()| answer(request.clone())) {
            Ok(body) => body,
            Err(error) => return Some(Err(error)),
        };
        let mut reply = R::Reply::decode(Bytes::from(body)).ok()?;
        request.filter(&mut reply, screen).is_none().then(|| Ok(reply.encode_to_vec()))
    }

    let screen = &guest.screen(state, None);
    let result = match query {
        Query::Lookup(it) => run(screen, (it, it.parent), |it| answer(&Query::Lookup(it))),
        Query::GetAttr(it) => run(screen, (it, it.inode), |it| answer(&Query::GetAttr(it))),
        Query::Readdir(it) => run(screen, (it, it.inode), |it| answer(&Query::Readdir(it))),
        Query::Readlink(it) => run(screen, (it, it.inode), |it| answer(&Query::Readlink(it))),
        Query::GetXattr(it) => run(screen, (it, it.inode), |it| answer(&Query::GetXattr(it))),
        Query::ListXattr(it) => run(screen, (it, it.inode), |it| answer(&Query::ListXattr(it))),
    };
    if screen.hidden.get().is_some() || matches!(result, Some(Err(error)) if is_denial(error)) {
        let client = format_args!("a client of export {}", guest.confinement.export.raw());
        metrics.rejections().confined(&client, &"a follower read is not permitted");
    }
    result
}
