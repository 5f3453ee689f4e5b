//! The reads that only S3 gateways need (docs/design/s3.md).

use bytes::Bytes;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, s3, schema};
use mooseng_types::{FileName, FormatVersion, FsError, TimeNs};

use super::call::Call;
use super::operation::Operation;
use crate::lease::Access;
use crate::recent::Cursor;
use crate::service::action::Action;
use crate::service::decoding::{at_most, inode};
use crate::service::screen::{Screen, Screened};

/// The changed names in one reply.
const CHANGED_MAX: usize = 1024;

impl Operation for pb::DescribeNamesRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        at_most(self.names.len(), s3::NAMES_MAX, "names")?;
        at_most(self.xattr.len(), mooseng_types::NAME_MAX, "xattr")?;
        let state = call.state_of(self.parent)?;
        let parent = inode(self.parent);
        let mut access = Access::new(&mut call.cells.state(state.cell()).leases, state, None, call.now);
        access.entries(parent);
        let mut describe = |name: &[u8]| {
            let attr = state.namespace().attributes_at(parent, &FileName::parse(name).ok()?).ok()?;
            access.listed(&attr);
            let value =
                if attr.no_xattrs { None } else { state.namespace().getxattr(attr.inode, &self.xattr).ok() };
            Some(pb::DescribedName {
                attr: Some(attr.into()),
                value: value
                    .map(|value| if value.len() <= s3::VALUE_MAX { value } else { s3::LONG_VALUE.into() })
                    .unwrap_or_default(),
            })
        };
        let names = self.names.iter().map(|name| describe(name).unwrap_or_default()).collect();
        access.reply(&pb::DescribeNamesReply { names })
    }
}

impl Operation for schema::ChangedNamesRequest {
    const SINCE: FormatVersion = FormatVersion::INTEGRITY;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_of(self.parent)?;
        let parent = inode(self.parent);
        let cell = call.cells.state(state.cell());
        let end = cell.recent.names.watch(parent, call.now.wall);
        let since =
            self.since.map(|cursor| Cursor { log: TimeNs::from_raw(cursor.log), position: cursor.position });
        let describe = |name: &FileName| schema::ChangedName {
            name: Bytes::copy_from_slice(name.as_bytes()),
            kind: state.namespace().attributes_at(parent, name).map_or(0, |attr| attr.kind.raw().into()),
        };
        // There is no page if the request has no cursor, or if the names since its cursor are not known. The reply then
        // reports a gap, and has the cursor of the end.
        let page = since.and_then(|since| {
            let names: Vec<_> =
                cell.recent.names.since(parent, since)?.take(CHANGED_MAX).map(describe).collect();
            Some((Cursor { position: since.position + names.len() as u64, ..since }, names))
        });
        let has_gap = page.is_none();
        let (cursor, names) = page.unwrap_or((end, Vec::new()));
        let mut access = Access::new(&mut cell.leases, state, None, call.now);
        access.entries(parent);
        access.reply(&schema::ChangedNamesReply {
            cursor: Some(schema::NameCursor { log: cursor.log.raw(), position: cursor.position }),
            has_gap,
            names,
            has_more: cursor != end,
        })
    }
}

impl Operation for schema::GetGrowthRequest {
    const SINCE: FormatVersion = FormatVersion::INTEGRITY;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let state = call.state_of(self.inode)?;
        let attr = state.namespace().attributes(inode(self.inode))?;
        let cell = call.cells.state(state.cell());
        let since_version = cell.recent.growth.since(&attr);
        let mut access = Access::new(&mut cell.leases, state, None, call.now);
        access.listed(&attr);
        access.reply(&schema::GetGrowthReply { since_version })
    }
}

/// Refuses these requests to the clients of exports. Only gateways send them, and a gateway is not confined to an
/// export.
macro_rules! refuse_confined {
    ($($request:ty),*) => {$(
        impl Screened for $request {
            fn session(&self) -> u64 {
                0
            }

            fn screen(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
                Err(FsError::NotSupported.into())
            }
        }
    )*};
}

refuse_confined!(pb::DescribeNamesRequest, schema::ChangedNamesRequest, schema::GetGrowthRequest);
