//! A batch of delegated operations and contents in flight: its request, and the meaning of its reply. Pure.
//!
//! A *content* is the data of a small new file that was closed before its write-back.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_types::{Attributes, FsError, InodeId};

use super::names::{delegated_op, op_result};
use super::small_file::SmallFile;
use crate::pure::writeback::reservations::Slot;
use crate::pure::writeback::{DelegatedOp, OpResult};
use crate::{ClientError, Result};

/// An entry of the batch.
#[derive(Debug)]
pub enum Item<S> {
    Op(DelegatedOp),
    Content(Box<SmallFile<S>>),
}

impl<S> Item<S> {
    pub fn into_content(self) -> Option<SmallFile<S>> {
        if let Self::Content(file) = self { Some(*file) } else { None }
    }
}

/// Builds the request. The creates of the files `with_locks` ask for the delegation of their locks.
pub fn request<S: Borrow<Slot>>(
    meta: pb::RequestMeta,
    batch: &[Item<S>],
    with_locks: &BTreeSet<InodeId>,
) -> pb::BatchRequest {
    let mut changes = Vec::with_capacity(batch.len());
    for item in batch {
        match item {
            Item::Op(op) => {
                let mut entry = delegated_op(op);
                if let Some(Change::Create(create)) = &mut entry.change {
                    create.delegate_locks = with_locks.contains(&op.inode);
                }
                changes.push(entry);
            }
            Item::Content(file) => changes.extend(file.changes(meta)),
        }
    }
    pb::BatchRequest { meta: Some(meta), changes }
}

/// Returns the user of each change in the request, given those of its operations.
pub(crate) fn users<S: Borrow<Slot>>(
    batch: &[Item<S>],
    mut of_ops: impl Iterator<Item = Option<u32>>,
) -> Vec<Option<u32>> {
    let mut users = Vec::with_capacity(batch.len());
    for item in batch {
        match item {
            Item::Op(_) => users.push(of_ops.next().flatten()),
            Item::Content(file) => users.extend(file.users()),
        }
    }
    users
}

/// Returns the answers, which end at the first refusal. There is at least one.
pub fn answers(reply: Result<pb::BatchReply>) -> Result<Vec<pb::BatchAnswer>> {
    match reply {
        Ok(reply) if reply.answers.is_empty() => Err(BadMessage { field: "answers" }.into()),
        Ok(reply) => Ok(reply.answers),
        // A refusal of the whole batch is final, and counts as the refusal of its first entry. These two errors concern
        // the session instead.
        Err(ClientError::Refused(error))
            if !matches!(error, FsError::SessionExpired | FsError::LocksRevoked) =>
        {
            Ok(vec![pb::BatchAnswer { refusal: error.code(), ..Default::default() }])
        }
        Err(error) => Err(error),
    }
}

/// Calls `end` for each content that has an answer. Returns the results of the operations, and the contents that must be
/// sent again.
pub fn distribute<S: Borrow<Slot>>(
    batch: Vec<Item<S>>,
    answers: Vec<pb::BatchAnswer>,
    mut end: impl FnMut(SmallFile<S>, Result<Attributes>),
) -> (Vec<OpResult>, Vec<SmallFile<S>>) {
    let mut answers = answers.into_iter();
    let mut results = Vec::new();
    let mut unanswered = Vec::new();
    for item in batch {
        match item {
            Item::Op(_) => results.extend(answers.next().map(op_result)),
            Item::Content(file) => match file.result(&mut answers) {
                Some(result) => end(*file, result),
                None => unanswered.push(*file),
            },
        }
    }
    (results, unanswered)
}
