//! Applies the results of actions to a file. Pure.

mod chain;
mod change;
mod grant;

use mooseng_types::Attributes;
use mooseng_types::validate::Validate as _;

use super::attrs::{self, ReplyTo};
use super::write::discard;
use super::{Event, EventTime, File, LeaseKey, LocateJob};
use crate::ClientError;
use crate::pure::chunk::{Located, Opened};
use crate::pure::eviction::EvictionFilter;

/// Maximum number of chunks per file whose failure history outlives their leases.
const FAILURE_HISTORIES_MAX: usize = 64;

impl File {
    /// Applies the result of an action. A returned error belongs to the operation that ran the action, and ends it;
    /// other errors are recorded for programs (see [`File::report_error`]).
    pub(crate) fn apply_event(&mut self, event: Event<Attributes>, at: EventTime) -> Result<(), ClientError> {
        // This is only for the assertion below: the dirty bytes that must survive the event, if it is an outage.
        let bytes_at_risk =
            (cfg!(debug_assertions) && is_outage(&event) && !self.is_clean()).then(|| self.buffered());
        let had_deferred_commit = self.has_deferred_commit();

        let outcome = dispatch(self, event, at);
        if had_deferred_commit && !self.has_deferred_commit() {
            // The deferred commit has succeeded, or its lease was lost. In the latter case the masters recover the
            // length, and another client may truncate the file, so the locally acknowledged length no longer counts.
            discard::drop_acked_length(self);
        }

        debug_assert!(
            bytes_at_risk.is_none_or(|bytes| self.buffered() >= bytes && !self.is_clean())
                || self.has_unreported_losses(),
            "an outage has dropped accepted data without recording a loss"
        );
        self.debug_validate();
        outcome
    }

    /// Ends a lease. Its failure history carries over to the next one.
    pub(crate) fn end_lease(&mut self, key: LeaseKey) {
        if self.lease(key).is_none() {
            return;
        }
        let Some(lease) = self.leases.remove(&key.index) else { return };
        // If this erasure-coded chunk was left incomplete, the file stops erasure-coding its writes directly. A further
        // write would otherwise wait for this chunk, and for each later one left incomplete.
        let is_left_incomplete = lease.code().is_some() && !lease.pieces.are_all();
        if is_left_incomplete {
            self.streams = false;
        }
        if lease.failures.since.is_some() {
            if self.past_failures.len() >= FAILURE_HISTORIES_MAX {
                let mut filter = EvictionFilter::default();
                self.past_failures.retain(|_, _| filter.keeps());
            }
            self.past_failures.insert(key.index, lease.failures);
        }
        self.content.invalidate_location(key.index);
    }
}

fn dispatch(file: &mut File, event: Event<Attributes>, at: EventTime) -> Result<(), ClientError> {
    file.wakeup = true;
    let ends_local_change = matches!(
        event,
        Event::WroteInline(..) | Event::Committed(..) | Event::Released(..) | Event::SizeSet(_)
    );
    let outcome = match event {
        Event::Granted(key, result) => grant::on_reply(file, key, result, at),
        Event::Prepared(key, grant, result) => {
            chain::on_prepared(file, key, &grant, result, at.now);
            Ok(())
        }
        Event::Wrote(job, result) => {
            chain::on_wrote(file, &job, result, at.now);
            Ok(())
        }
        Event::Synced(job, result) => {
            chain::on_synced(file, &job, result, at.now);
            Ok(())
        }
        Event::WroteInline(job, result) => change::on_wrote_inline(file, &job, result, at),
        Event::Committed(job, result) => change::on_committed(file, &job, result, at),
        Event::Released(job, result) => change::on_released(file, &job, result),
        Event::SizeSet(result) => change::on_size_set(file, result, at),
        Event::Located(job, result) => on_located(file, &job, result, at),
    };
    if ends_local_change {
        attrs::end_local_change(file);
    }
    outcome
}

fn on_located(
    file: &mut File,
    job: &LocateJob,
    result: Result<(Opened<Attributes>, Vec<Located>), ClientError>,
    at: EventTime,
) -> Result<(), ClientError> {
    let (opened, chunks) = result?;
    // The job's stamp is the generation of the locations when it began. If they have been invalidated since, the reply
    // could bring stale ones back, so only its attributes are used.
    if job.request_stamp != file.content.location_generation() {
        file.take_attr(opened.attr, at.request_stamp(), at.reply_stamp(), ReplyTo::OtherRequest);
        return Ok(());
    }

    let inline = opened.inline.clone();
    file.apply_content(opened, at.request_stamp(), at.reply_stamp());
    file.content.locate(job.first, job.count, chunks, inline);
    Ok(())
}

/// Whether a chain has failed, or the masters have not replied.
fn is_outage(event: &Event<Attributes>) -> bool {
    match event {
        Event::Prepared(_, _, result) | Event::Wrote(_, result) | Event::Synced(_, result) => result.is_err(),
        Event::Granted(_, Err(error))
        | Event::WroteInline(_, Err(error))
        | Event::Committed(_, Err(error)) => matches!(error, ClientError::GaveUp { .. }),
        _ => false,
    }
}
