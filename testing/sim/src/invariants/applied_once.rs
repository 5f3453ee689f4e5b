//! *A retried operation executes exactly once*. However often a request is sent and whichever
//! master replies, the reply is that of one execution: no `EEXIST` for the client's own create, and no link counted
//! twice.

use mooseng_protocol::pb;
use mooseng_types::FsError;

use crate::oracle::{Model, NodeId, Op};

/// Compares the reply to `op` with the model's `expected` result and resulting state `after`.
pub(crate) fn same_reply(
    op: &Op,
    answer: &Result<Option<pb::Attr>, FsError>,
    expected: &Result<Option<NodeId>, FsError>,
    after: &Model,
) -> Option<String> {
    match (answer, expected) {
        (Ok(Some(attr)), Ok(node)) => {
            let node = node.or(op.target())?;
            let (content, links, _) = after.file(node).filter(|_| !after.is_content_unknown(node))?;
            let length = content.len() as u64;
            let (size, names) = (attr.size, attr.nlink);
            ((size, names) != (length, links)).then(|| {
                format!("applied_once: {op:?} left {size} bytes, {names} names, not {length} and {links}")
            })
        }
        (Ok(None), Ok(_)) => None,
        (Err(error), Err(expected)) if error == expected => None,
        _ => {
            let answer = answer.as_ref().map(|_| "done");
            Some(format!("applied_once: {op:?} was answered {answer:?}, expected {expected:?}"))
        }
    }
}
