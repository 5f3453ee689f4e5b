//! Grants and recalls credit under quotas.
//!
//! Credit is an amount of bytes and inodes under one quota that a session may use without asking the masters again.

use std::cmp::Reverse;

use mooseng_meta::MetaState;
use mooseng_meta::command::QuotaCommand;
use mooseng_meta::quota::{CreditRequest, Shortage};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::{Amount, ByteCount};
use mooseng_types::{FileKind, FormatVersion, FsError, TimeNs};

use super::call::Call;
use super::changes::propose_change;
use super::operation::{Change, Operation};
use crate::service::action::{Action, ChangeRequest, Context, respond};
use crate::service::decoding::{inode, session_of};
use crate::service::reply_parts::quota_notice;
use crate::service::screen::{Screen, Screened};
use crate::service::unlinked;

/// The holders that one request recalls. The requester repeats it until it has enough.
const RECALLS_MAX: usize = 8;

fn parse(request: &schema::TakeCreditRequest) -> Result<CreditRequest, CallError> {
    let account = quota::account(request.account)?;
    let need = quota::amount(request.need);
    Ok(CreditRequest {
        session: session_of(request.meta),
        account,
        inode: inode(request.inode),
        need,
        unlinked_bytes: 0,
    })
}

/// Asks the largest holders for their credit.
fn recall(call: &mut Call<'_>, state: &MetaState, request: &CreditRequest) {
    let sessions = &call.cells.state(state.cell()).sessions;
    let mut holders: Vec<_> = state.accounts().credit_holders(request.account).collect();
    holders.sort_by_key(|(_, left)| Reverse(if request.need.bytes > 0 { left.bytes } else { left.inodes }));
    if let Some(notice) = quota_notice(state, [request.account]) {
        for conn in holders.iter().filter_map(|holder| sessions.conn(holder.0)).take(RECALLS_MAX) {
            call.out.push(conn, &notice);
        }
    }
}

/// Sets `request.unlinked_bytes` to the bytes of the other open, unlinked files under its quota, and decides whether
/// the request fits its quota. Those bytes matter to a request for inodes too, because the surplus that is granted with
/// it includes bytes.
///
/// A client reports a close late. So if the request would fit without the files that may be closed already, the result
/// is `Shortage::Held`, on which the client asks again.
fn assess(
    call: &mut Call<'_>,
    state: &MetaState,
    request: &mut CreditRequest,
    now: TimeNs,
) -> Result<Amount, Shortage> {
    if state.format_version() < FormatVersion::INTEGRITY {
        return state.accounts().assess_credit(request, now);
    }
    let mono = call.now.mono;
    let cell = call.cells.state(state.cell());
    let mut files = unlinked::charges(state, &cell.sessions, |account| account == request.account);
    files.retain(|file| file.inode != request.inode);
    // A new entry of a directory needs bytes only if it names one of these files, which must not count twice.
    let is_new_entry =
        state.namespace().getattr(request.inode).is_ok_and(|attr| attr.kind == FileKind::Directory);
    let named_bytes = if is_new_entry { request.need.bytes } else { 0 };
    request.unlinked_bytes = unlinked::total(&files).saturating_sub(named_bytes);
    let assessed = state.accounts().assess_credit(request, now);
    if assessed != Err(Shortage::Exceeded) {
        return assessed;
    }
    files.retain(|file| !cell.parked.shortages.may_be_closed(file.inode, mono));
    let certain =
        CreditRequest { unlinked_bytes: unlinked::total(&files).saturating_sub(named_bytes), ..*request };
    state.accounts().assess_credit(&certain, now)?;
    Err(Shortage::Held)
}

impl Operation for schema::TakeCreditRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let mut request = parse(&self)?;
        let state = call.state_in(request.session.cell())?;
        let now = call.groups.of(state.cell())?.steady_time(call.now);
        call.may_use(request.session)?;
        let Some(status) = state.accounts().quota(request.account, now) else {
            return respond(&pb::TakeCreditReply { granted: None, is_unlimited: true });
        };
        // A request for nothing only asks how the quota counts bytes.
        if request.need == Amount::ZERO {
            let counts_allocated = status.quota.counts == ByteCount::Allocated;
            return respond(&schema::TakeCreditReply { counts_allocated, ..Default::default() });
        }
        match assess(call, state, &mut request, now) {
            Err(Shortage::Exceeded) => Err(FsError::QuotaExceeded.into()),
            Err(Shortage::Held) => {
                recall(call, state, &request);
                // The reply grants nothing, so the client repeats its request.
                respond(&pb::TakeCreditReply::default())
            }
            Ok(_) => {
                let context = Context::Credit(request.session, request.account);
                propose_change(call, ChangeRequest::new(self.meta, QuotaCommand::Grant(request), context))
            }
        }
    }
}

impl Screened for schema::TakeCreditRequest {
    fn session(&self) -> u64 {
        session_of(self.meta).raw()
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(screen.view.check_command(&QuotaCommand::Grant(parse(self)?).into())?)
    }
}

impl Change for pb::ReturnCreditRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let command = QuotaCommand::Return(session_of(self.meta), quota::account(self.account)?);
        Ok(ChangeRequest::new(self.meta, command, Context::Empty))
    }
}
