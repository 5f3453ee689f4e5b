//! Handles admin requests to a chunkserver: decode, one store call, encode. The runtime calls [`Admin::execute`] on a
//! thread that may block on disk I/O.

use bytes::Bytes;
use mooseng_protocol::convert;
use mooseng_protocol::limits::MEASURED_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkVersion, ReplicaId};

use crate::scrub::scrubber::Scrubbers;
use crate::store::{QuarantineEntry, Store};
use crate::time::Now;

/// Maximum number of copies in one listing.
const LIST_MAX: usize = 1000;
/// The default rate of a scrub pass that an administrator starts: about half of what a hard disk reads.
const SCRUB_BYTES_PER_S: u64 = 100 << 20;

/// An admin request.
#[derive(Debug)]
pub(crate) enum Admin {
    /// Lists the quarantined copies.
    List { after: Option<SortKey>, limit: usize },
    /// Adds up the lengths of copies.
    Measure(Vec<ReplicaId>),
    /// Restores a copy from quarantine.
    Restore { replica: ReplicaId, version: ChunkVersion },
    /// Restarts, pauses or resumes scrubbing of one disk or all disks.
    Scrub { action: pb::ScrubAction, disk: Option<String>, bytes_per_s: u64 },
}

/// The sort key of a copy in a listing: its id, its version, its expiry in Unix seconds and its disk.
type SortKey = (ReplicaId, ChunkVersion, u64, String);

/// The reply to an admin request.
#[derive(Debug)]
pub(crate) enum AdminReply {
    /// A quarantine listing.
    List(pb::ListQuarantineReply),
    /// The length of some copies.
    Measured(pb::MeasureCopiesReply),
    /// The request succeeded.
    Done,
}

impl Admin {
    /// Decodes a frame body. Returns `None` if it is not an admin request.
    pub(crate) fn decode(kind: u16, body: &Bytes) -> Option<Result<Self, CallError>> {
        match kind {
            pb::ListQuarantineRequest::KIND => Some(decode(body).and_then(Self::list)),
            pb::RestoreQuarantinedRequest::KIND => Some(decode(body).and_then(Self::restore)),
            pb::MeasureCopiesRequest::KIND => Some(decode(body).and_then(Self::measure)),
            pb::ScrubRequest::KIND => Some(decode(body).and_then(Self::scrub)),
            _ => None,
        }
    }

    fn list(request: pb::ListQuarantineRequest) -> Result<Self, CallError> {
        let key = |copy: pb::QuarantinedCopy| {
            let replica = convert::replica(copy.chunk, copy.index)?;
            Ok::<_, CallError>((replica, ChunkVersion::from_raw(copy.version), copy.until_unix_s, copy.disk))
        };
        // A limit of 0 asks for the maximum.
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit != 0).unwrap_or(LIST_MAX);
        Ok(Self::List { after: request.after.map(key).transpose()?, limit: limit.min(LIST_MAX) })
    }

    fn measure(request: pb::MeasureCopiesRequest) -> Result<Self, CallError> {
        if request.copies.len() > MEASURED_MAX {
            return Err(CallError::Rejected {
                message: format!("a request measures at most {MEASURED_MAX} copies"),
            });
        }
        Ok(Self::Measure(request.copies.into_iter().map(ReplicaId::try_from).collect::<Result<_, _>>()?))
    }

    fn restore(request: pb::RestoreQuarantinedRequest) -> Result<Self, CallError> {
        let replica = convert::replica(request.chunk, request.index)?;
        Ok(Self::Restore { replica, version: ChunkVersion::from_raw(request.version) })
    }

    fn scrub(request: pb::ScrubRequest) -> Result<Self, CallError> {
        let action = request.action();
        if action == pb::ScrubAction::Unknown {
            let message = "unknown scrub action: use start, pause or resume".to_owned();
            return Err(CallError::Rejected { message });
        }
        let bytes_per_s = request.bytes_per_s.unwrap_or(SCRUB_BYTES_PER_S);
        let disk = if request.disk.is_empty() { None } else { Some(request.disk) };
        Ok(Self::Scrub { action, bytes_per_s, disk })
    }

    /// Returns the store index of the disk that the request accesses, if any.
    pub(crate) fn disk(&self, store: &Store) -> Result<Option<usize>, CallError> {
        match self {
            Self::List { .. } | Self::Measure(_) | Self::Scrub { .. } => Ok(None),
            Self::Restore { replica, version } => {
                let (disk, _) = store.find_quarantined(*replica, *version)?;
                Ok(Some(disk))
            }
        }
    }

    /// Describes the change for the event log; `None` for a query.
    pub(crate) fn describe(&self) -> Option<String> {
        match self {
            Self::List { .. } | Self::Measure(_) => None,
            Self::Restore { replica, version } => {
                Some(format!("version {version} of {replica} was restored from quarantine"))
            }
            Self::Scrub { action, disk, .. } => {
                let done = match action {
                    pb::ScrubAction::Pause => "paused",
                    pb::ScrubAction::Resume => "resumed",
                    pb::ScrubAction::Start | pb::ScrubAction::Unknown => "started",
                };
                Some(format!("scrubbing of {} was {done}", disk.as_deref().unwrap_or("all disks")))
            }
        }
    }

    /// Executes the request.
    pub(crate) fn execute(
        &self,
        store: &Store,
        scrubbers: &Scrubbers,
        now: Now,
    ) -> Result<AdminReply, CallError> {
        match self {
            Self::Measure(copies) => {
                // A copy that is missing or cannot be measured counts as empty.
                let bytes = copies
                    .iter()
                    .filter_map(|id| store.find(*id)?.measure().ok())
                    .map(|(_, length, _)| length)
                    .sum();
                Ok(AdminReply::Measured(pb::MeasureCopiesReply { bytes }))
            }
            Self::List { after, limit } => Ok(AdminReply::List(list(store, after.as_ref(), *limit))),
            Self::Restore { replica, version } => {
                store.restore(*replica, *version)?;
                tracing::info!(copy = %replica, %version, "restored a copy from quarantine");
                Ok(AdminReply::Done)
            }
            Self::Scrub { action, disk, bytes_per_s } => {
                control_scrub(store, scrubbers, now, *action, disk.as_deref(), *bytes_per_s)?;
                Ok(AdminReply::Done)
            }
        }
    }
}

/// Applies a scrub action to one disk or all disks.
fn control_scrub(
    store: &Store,
    scrubbers: &Scrubbers,
    now: Now,
    action: pb::ScrubAction,
    wanted: Option<&str>,
    bytes_per_s: u64,
) -> Result<(), CallError> {
    let is_wanted = |root: String| wanted.is_none_or(|wanted| *wanted == root);
    let disks = store.disks().iter().zip(scrubbers.iter());
    let chosen: Vec<_> = disks.filter(|(disk, _)| is_wanted(disk.root().display().to_string())).collect();
    let rejected = |message: String| Err(CallError::Rejected { message });
    if chosen.is_empty() {
        return rejected(format!("this server has no disk {}", wanted.unwrap_or_default()));
    }
    if chosen.iter().any(|(_, scrubber)| scrubber.is_disabled()) {
        return rejected("scrubbing is disabled on this server: scrub_days is 0".into());
    }
    for (disk, scrubber) in chosen {
        scrubber.update_schedule(|scrub| match action {
            pb::ScrubAction::Start => scrub.start(now, Some(bytes_per_s)),
            pb::ScrubAction::Pause => scrub.pause(),
            pb::ScrubAction::Resume => scrub.resume(),
            pb::ScrubAction::Unknown => {}
        });
        tracing::info!(disk = %disk.root().display(), ?action, "applied a scrub action to a disk");
    }
    Ok(())
}

pub(crate) fn decode<R: Rpc>(body: &Bytes) -> Result<R, CallError> {
    R::decode(body.clone()).map_err(|error| CallError::Rejected { message: format!("{}: {error}", R::NAME) })
}

fn list(store: &Store, after: Option<&SortKey>, limit: usize) -> pb::ListQuarantineReply {
    // Each disk is asked for two more than the limit: its first may be the copy `after` again, and one more shows that
    // the listing continues.
    let mut all: Vec<_> = store
        .in_quarantine(after.map(|(replica, version, until, _)| (*replica, *version, *until)), limit + 2)
        .into_iter()
        .map(|(entry, length, disk)| {
            let QuarantineEntry { replica, version, until_unix_s } = entry;
            ((replica, version, until_unix_s, disk.root().display().to_string()), length)
        })
        .filter(|(key, _)| after.is_none_or(|after| key > after))
        .collect();
    all.sort();
    let more = all.len() > limit;
    all.truncate(limit);
    let copy = |((replica, version, until_unix_s, disk), length_bytes): (SortKey, u64)| pb::QuarantinedCopy {
        chunk: replica.chunk().raw(),
        index: replica.index().into(),
        version: version.raw(),
        until_unix_s,
        length_bytes,
        disk,
    };
    pb::ListQuarantineReply { copies: all.into_iter().map(copy).collect(), more }
}
