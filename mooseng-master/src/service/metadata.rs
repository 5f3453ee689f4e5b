//! The metadata operations. Each is declared in one place, by the traits of [`mod@operation`], and is routed from the
//! protocol's table of requests. Those on file locks are in [`super::locks`].

mod attributes;
mod batch;
pub(super) mod call;
pub(crate) mod changes;
pub(super) mod credit;
mod gateway;
mod names;
pub(super) mod operation;
pub(super) mod packed;
mod reads;
mod redirect;
pub(crate) mod sessions;
mod sparse;
mod writes;

use bytes::Bytes;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{FormatVersion, FsError};

use self::call::Call;
use self::operation::Operation;
use super::action::Action;
use super::decoding::{decode, rejected, require_version, session};
use super::trace::record_session;

macro_rules! routes {
    ($($kind:literal $request:ident $roles:tt => $reply:ident $(as $operation:ident)?,)*) => {
        /// Serves a client's request about the namespace or its session.
        pub(super) fn dispatch(call: &mut Call<'_>, kind: u16, body: Bytes) -> Result<Action, CallError> {
            match kind {
                $($($kind => $operation::<schema::$request>(call, body),)?)*
                pb::OpenSessionRequest::KIND => sessions::open_session(call, decode(body)?),
                _ => rejected(format!("unknown request {} ({kind:#x})", rpc::name(kind))),
            }
        }

        $(const _: () = assert!(
            is_operation::<schema::$request>() != stringify!($($operation)?).is_empty(),
            concat!("add or remove `as operation` for ", stringify!($request)),
        );)*
    };
}

mooseng_protocol::with_requests!(routes);

/// Whether a request must be an [`Operation`]. The exceptions need no session, and `confine` treats each by itself.
const fn is_operation<R: Rpc>() -> bool {
    match R::KIND {
        pb::OpenSessionRequest::KIND | pb::GetExportRequest::KIND | pb::FollowerReadRequest::KIND => false,
        // The kinds from 0x100 to 0x1ff are the metadata requests. Those that only masters send do not count.
        kind => kind >> 8 == 1 && !matches!(R::SENDERS, [Role::Master]),
    }
}

/// Serves an operation, unless its cell's format version is too low.
fn operation<R: Operation>(call: &mut Call<'_>, body: Bytes) -> Result<Action, CallError> {
    let request: R = decode(body)?;
    record_session(request.session());
    // A request that names no session (0) belongs to the cell to which its connection is bound.
    let cell = match request.session() {
        0 => call.out.cell_of(call.conn),
        raw => session(raw).cell(),
    };
    if R::SINCE > FormatVersion::FIRST && !call.supports(cell, R::SINCE) {
        // The refusal is final, so it must not rest on a state that lags. `state_in` fails unless this master may serve
        // reads of the cell.
        let state = call.state_in(cell)?;
        if let Some(feature) = R::FEATURE {
            require_version(state, R::SINCE, feature)?;
        }
        return Err(FsError::NotSupported.into());
    }
    request.serve(call)
}
