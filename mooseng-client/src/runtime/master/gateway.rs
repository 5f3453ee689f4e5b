//! The requests that only the S3 gateway makes.

use bytes::Bytes;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::{convert, pb, schema};
use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeId};

use super::MasterClient;
use crate::Result;
use crate::pure::cache::PostOpAttrs;

/// What a name refers to before and after it is replaced; see `ReplaceRequest`.
#[derive(Debug)]
pub(crate) struct Replacement {
    /// The inode that the name must refer to (0 for none), and the version of its content. `None` skips the check.
    pub(crate) expected: Option<(u64, u64)>,
    /// The unnamed file that gets the name; `None` only removes the name.
    pub(crate) new: Option<InodeId>,
    /// The name and value of the first extended attribute of the new file.
    pub(crate) xattr: (&'static str, Bytes),
}

/// A place in the leader's log of a directory's changed names.
#[derive(Clone, Copy, Debug)]
pub struct NameCursor {
    log: i64,
    position: u64,
}

/// A page of that log.
#[derive(Debug)]
#[non_exhaustive]
pub struct ChangedNames {
    /// Where the next page begins.
    pub cursor: NameCursor,
    /// Each name with its present type, if it exists. `None` if the leader does not know all changes before the cursor.
    pub names: Option<Vec<(Bytes, Option<FileKind>)>>,
    /// Whether the next page has names already.
    pub has_more: bool,
}

/// The requests that only a gateway makes.
#[derive(Clone, Copy)]
pub(crate) struct GatewayRequests<'a> {
    masters: &'a MasterClient,
}

impl MasterClient {
    pub(crate) fn gateway(&self) -> GatewayRequests<'_> {
        GatewayRequests { masters: self }
    }

    /// Whether this client is a gateway, which has acknowledged none of its dirty data to its S3 clients.
    pub(crate) fn is_gateway(&self) -> bool {
        mooseng_protocol::s3::is_gateway_session(&self.instance)
    }
}

impl GatewayRequests<'_> {
    /// Replaces or removes a name. `remover` is the user for whom the masters check a sticky directory.
    pub(crate) fn replace(
        &self,
        (parent, name): (InodeId, &FileName),
        replacement: &Replacement,
        remover: Option<u32>,
    ) -> Result<Option<PostOpAttrs<Attributes>>> {
        let (xattr_name, xattr_value) = &replacement.xattr;
        self.masters.namespace().post_op_attrs(self.masters.mutate("replace", |meta| pb::ReplaceRequest {
            meta: Some(meta),
            parent: parent.raw(),
            name: Bytes::copy_from_slice(name.as_bytes()),
            inode: replacement.new.map(InodeId::raw),
            xattr: (*xattr_name).into(),
            value: xattr_value.clone(),
            expected_inode: replacement.expected.map(|(inode, _)| inode),
            expected_version: replacement.expected.map_or(0, |(_, version)| version),
            remover,
        })?)
    }

    /// Returns, for each name that exists in the directory, its attributes and the value of `xattr`.
    pub(crate) fn describe_names(
        &self,
        parent: InodeId,
        names: &[Bytes],
        xattr: &'static str,
    ) -> Result<Vec<Option<(Attributes, Bytes)>>> {
        let request =
            |_| pb::DescribeNamesRequest { parent: parent.raw(), names: names.to_vec(), xattr: xattr.into() };
        let convert = |described: pb::DescribedName| {
            described.attr.map(|attr| Ok((convert::attributes(Some(attr))?, described.value))).transpose()
        };
        self.masters.query("describe names", request)?.names.into_iter().map(convert).collect()
    }

    /// Sends a request about recent changes. Returns `None` if the masters keep no such record.
    fn ask_about_changes<R: Rpc + Clone>(&self, request: &R) -> Result<Option<R::Reply>> {
        match super::inodes::supported(self.masters.query(R::NAME, |_| request.clone())) {
            Err(error) if error.is(FsError::NotSupported) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Returns the page of a directory's log that begins at `since`; `None` if the masters keep no such log.
    pub(crate) fn changed_names(
        &self,
        parent: InodeId,
        since: Option<NameCursor>,
    ) -> Result<Option<ChangedNames>> {
        let since = since.map(|NameCursor { log, position }| schema::NameCursor { log, position });
        let reply = self.ask_about_changes(&schema::ChangedNamesRequest { parent: parent.raw(), since })?;
        let name = |changed: schema::ChangedName| {
            (changed.name, u8::try_from(changed.kind).ok().and_then(FileKind::from_raw))
        };
        Ok(reply.and_then(|schema::ChangedNamesReply { cursor, has_gap, names, has_more }| {
            let schema::NameCursor { log, position } = cursor?;
            let names = (!has_gap).then(|| names.into_iter().map(name).collect());
            Some(ChangedNames { cursor: NameCursor { log, position }, names, has_more })
        }))
    }

    /// Returns the earliest content version of a file that is known to be a prefix of the present one.
    pub(crate) fn growing_since(&self, inode: InodeId) -> Result<Option<u64>> {
        Ok(self
            .ask_about_changes(&schema::GetGrowthRequest { inode: inode.raw() })?
            .map(|growth| growth.since_version))
    }

    /// Sends a request that is independent of this client's changes.
    pub(crate) fn ask_leader<R: Rpc + Clone>(&self, request: &R) -> Result<R::Reply> {
        self.masters.query_now(R::NAME, |_| request.clone())
    }
}
