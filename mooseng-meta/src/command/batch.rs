//! Batches: several changes in one command, executed in order until one is refused.

use mooseng_types::{FormatVersion, FsError, TimeNs};

use super::{Command, ContentCommand, LeaseChanges, TrashCommand, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum number of changes per batch below [`FormatVersion::REGIONS`].
pub const BATCH_MAX: usize = 64;

/// Between 1 and [`CommandBatch::LEN_MAX`] changes to names, attributes and inline content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandBatch(Vec<Command>);

/// Whether a command may be batched: its reply must contain at most attributes.
fn is_batchable(command: &Command) -> bool {
    match command {
        Command::Name(_)
        | Command::Attr(_)
        | Command::Content(ContentCommand::WriteInline { .. } | ContentCommand::CommitPacked { .. })
        | Command::Trash(TrashCommand::Restore { .. })
        | Command::Late(_)
        | Command::Own(_) => true,
        Command::Content(_)
        | Command::Repair(_)
        | Command::Cluster(_)
        | Command::Class(_)
        | Command::Trash(_)
        | Command::Lock(_)
        | Command::Batch(_) => false,
    }
}

impl CommandBatch {
    /// Maximum number of changes. A client has one batch in flight, so a long round trip needs large ones.
    pub const LEN_MAX: usize = 1024;

    /// Creates a batch. Returns `EINVAL` if it is empty, too large, or has a command that cannot be batched.
    pub fn new(changes: Vec<Command>) -> Result<Self, FsError> {
        let has_valid_length = (1..=Self::LEN_MAX).contains(&changes.len());
        let batch = Self(changes);
        if has_valid_length && batch.0.iter().all(is_batchable) { Ok(batch) } else { Err(FsError::Invalid) }
    }

    /// Returns the changes in order.
    #[must_use]
    pub fn changes(&self) -> &[Command] {
        &self.0
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        self.0.iter().try_for_each(Command::check)
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        let lowest = if self.0.len() > BATCH_MAX { FormatVersion::REGIONS } else { FormatVersion::IDENTITY };
        let needed = |change: &Command| match change {
            Command::Trash(_) => FormatVersion::INTEGRITY,
            other => other.format_version(),
        };
        self.0.iter().map(needed).fold(lowest, FormatVersion::max)
    }

    pub(super) fn payload(&self) -> usize {
        // Each change has a few numeric fields in addition to its payload.
        self.0.iter().map(|change| 64 + change.payload()).sum()
    }

    /// Executes the changes individually. A refused change has no effect, and earlier ones remain applied. Nothing runs
    /// at a format version without batches.
    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if tables.format_version < FormatVersion::IDENTITY {
            return Err(FsError::NotSupported);
        }
        let mut replies = Vec::with_capacity(self.0.len());
        for (position, change) in self.0.iter().enumerate() {
            tables.note_batch_position(position);
            let reply = change.run(tables, stamp).unwrap_or_else(Reply::Refused);
            let refused = matches!(reply, Reply::Refused(_));
            replies.push(reply);
            if refused {
                break;
            }
        }
        Ok(Reply::Batch(replies))
    }

    pub(super) fn lease_changes(&self) -> LeaseChanges {
        let changes_leases = |change: &Command| change.lease_changes() != LeaseChanges::None;
        if self.0.iter().any(changes_leases) { LeaseChanges::Any } else { LeaseChanges::None }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::BATCH);
        w.var(self.0.len() as u64);
        for change in &self.0 {
            change.encode(w);
        }
    }

    /// Decodes a batch after its tag; `None` for any other tag.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        if tag != tag::BATCH {
            return Ok(None);
        }
        let count = r.narrow()?;
        if !(1..=Self::LEN_MAX).contains(&count) {
            return Err(CodecError::Value("batch"));
        }
        // `decode_one` rejects a nested batch, which prevents unbounded recursion.
        let changes = (0..count).map(|_| Command::decode_one(r)).collect::<Result<_, _>>()?;
        Self::new(changes).map(Some).map_err(|_| CodecError::Value("batch"))
    }
}
