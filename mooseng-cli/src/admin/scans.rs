//! Calls for which the leader scans the metadata, with their progress.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use mooseng_admin::{Masters, Patience};
use mooseng_protocol::rpc::Rpc;

use crate::output::Progress;

/// Each poll fetches the status of the whole cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Calls the leader, and shows the progress of its scan meanwhile.
pub(crate) fn call_scan<R: Rpc>(masters: &Masters, request: &R, label: &str) -> anyhow::Result<R::Reply> {
    while_scanning(masters, label, || Ok(masters.call_scan(request)?))
}

/// Shows the progress of the leader's scan while `call` runs.
pub(super) fn while_scanning<T>(masters: &Masters, label: &str, call: impl FnOnce() -> T) -> T {
    // Nothing is sent on this channel. Dropping `running` disconnects it, which ends the polling thread.
    let (running, ended) = sync_channel::<()>(0);
    thread::scope(|scope| {
        if Progress::is_shown() {
            scope.spawn(move || {
                let mut progress = Progress::new(label, "rows");
                while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    // An error is ignored here, because `call` reports a failure of the masters itself.
                    let replies = masters.survey(Patience::Quick).unwrap_or_default();
                    if let Some(scan) = replies.into_iter().find_map(|(_, reply)| reply.scan) {
                        progress.update(scan.rows, Some(scan.rows_expected));
                    }
                }
            });
        }
        let reply = call();
        drop(running);
        reply
    })
}
