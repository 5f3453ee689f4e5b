//! Screens the reads that a follower answers.

use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_types::FsError;
use prost::Message as _;

use super::{ConfinedClient, Screen, Screened, is_denial};
use crate::service::decoding::inode;

/// Returns a confined client's share of the `answer` to a follower read. Returns `None` if the client must ask the leader:
/// this state may lack the back-references that make an object visible, and only the leader can record them.
pub(in crate::service) fn answer_for_follower(
    state: &MetaState,
    metrics: &RpcMetrics,
    confined: &ConfinedClient,
    query: &Query,
    answer: impl Fn(&Query) -> Result<Vec<u8>, FsError>,
) -> Option<Result<Vec<u8>, FsError>> {
    fn run<R: Screened + Clone>(
        screen: &Screen<'_>,
        request: &R,
        subject: u64,
        answer: impl Fn(R) -> Result<Vec<u8>, FsError>,
    ) -> Option<Result<Vec<u8>, FsError>> {
        let mut request = request.clone();
        if request.screen(screen).is_err() || !screen.view.sees(inode(subject)) {
            return None;
        }
        let body = match request.check(screen).and_then(|()| answer(request.clone())) {
            Ok(body) => body,
            Err(error) => return Some(Err(error)),
        };
        let mut reply = R::Reply::decode(Bytes::from(body)).ok()?;
        // `filter` removes what the client may not see. It returns a command if one must be applied first, which only
        // the leader can propose.
        request.filter(&mut reply, screen).is_none().then(|| Ok(reply.encode_to_vec()))
    }

    let screen = &confined.screen(state, None);
    let result = match query {
        Query::Lookup(request) => {
            run(screen, request, request.parent, |request| answer(&Query::Lookup(request)))
        }
        Query::GetAttr(request) => {
            run(screen, request, request.inode, |request| answer(&Query::GetAttr(request)))
        }
        Query::Readdir(request) => {
            run(screen, request, request.inode, |request| answer(&Query::Readdir(request)))
        }
        Query::Readlink(request) => {
            run(screen, request, request.inode, |request| answer(&Query::Readlink(request)))
        }
        Query::GetXattr(request) => {
            run(screen, request, request.inode, |request| answer(&Query::GetXattr(request)))
        }
        Query::ListXattr(request) => {
            run(screen, request, request.inode, |request| answer(&Query::ListXattr(request)))
        }
    };
    if screen.hidden.get().is_some() || matches!(result, Some(Err(error)) if is_denial(error)) {
        let client = format_args!("a client of export {}", confined.confinement.export.raw());
        metrics.rejections().confined(&client, &"a follower read is not permitted");
    }
    result
}
