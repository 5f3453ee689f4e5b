//! The requests that only a gateway makes.

use bytes::Bytes;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::{convert, pb};
use mooseng_types::{Attributes, FileName, InodeId};

use super::MasterClient;
use crate::Result;
use crate::cache::PostOpAttrs;

/// What a name refers to before and after it is replaced; see `ReplaceRequest`.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub(crate) expected: Option<(u64, u64)>,
    pub(crate) new: Option<InodeId>,
    pub(crate) xattr: (&'static str, Bytes),
}

impl MasterClient {
    pub(crate) fn replace(
        &self,
        (parent, name): (InodeId, &FileName),
        it: &Replacement,
        remover: Option<u32>,
    ) -> Result<Option<PostOpAttrs<Attributes>>> {
        self.post_op_attrs(self.mutate("replace", |meta| pb::ReplaceRequest {
            meta: Some(meta),
            parent: parent.raw(),
            name: Bytes::copy_from_slice(name.as_bytes()),
            inode: it.new.map(InodeId::raw),
            xattr: it.xattr.0.into(),
            value: it.xattr.1.clone(),
            expected_inode: it.expected.map(|it| it.0),
            expected_version: it.expected.map_or(0, |it| it.1),
            remover,
        })?)
    }

    pub(crate) fn describe_names(
        &self,
        parent: InodeId,
        names: &[Bytes],
        xattr: &'static str,
    ) -> Result<Vec<Option<(Attributes, Bytes)>>> {
        let request =
            |_| pb::DescribeNamesRequest { parent: parent.raw(), names: names.to_vec(), xattr: xattr.into() };
        let convert = |it: pb::DescribedName| {
            it.attr.map(|attr| Ok((convert::attributes(Some(attr))?, it.value))).transpose()
        };
        self.query("describe names", request)?.names.into_iter().map(convert).collect()
    }

    /// Sends a request that is independent of this client's changes.
    pub(crate) fn ask_leader<R: Rpc + Clone>(&self, request: &R) -> Result<R::Reply> {
        self.query_now(R::NAME, |_| request.clone())
    }
}
