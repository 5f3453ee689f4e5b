//! The replies that an outbox sends.

use std::ops::Range;

use mooseng_env::Buffer;
use mooseng_protocol::rpc_metrics::Outcome;
use mooseng_protocol::{pb, schema};

use crate::store::FileBytes;

/// A reply.
#[derive(Debug)]
pub(crate) enum Reply {
    /// To a write.
    Write,
    /// To a packed write.
    Packed,
    /// To a sync.
    Sync,
    /// To a truncate.
    Truncate,
    /// To an admin request without a result.
    Done,
    /// To a quarantine listing.
    Quarantine(pb::ListQuarantineReply),
    /// To a measurement of copies.
    Measured(pb::MeasureCopiesReply),
    /// To a listing of metadata archives.
    Backups(pb::ListBackupsReply),
    /// To a read of one.
    BackupData(pb::ReadBackupReply),
    /// To a restart request.
    Restart(pb::RestartReply),
    /// To the reads of a group.
    Group(pb::ReadChunksReply),
    /// To a probe.
    Echo(schema::EchoReply),
    /// To a check of the paths to another server.
    Paths(schema::CheckPathsReply),
    /// To a server-side copy.
    Copy(pb::CopyRangeReply),
    /// To a disk listing.
    Disks(schema::ListDisksReply),
    /// To a request for a short-circuit descriptor.
    ShortCircuit(pb::LendCopyReply),
    /// To a read. Its payload, if any, is in the buffer: the numbers are its offset and its length.
    Read(pb::ReadChunkReply, Option<(Buffer, usize, usize)>),
    /// The remainder of a read reply that did not fit in the socket buffer.
    Remainder(Buffer, Range<usize>),
    /// To a read: these bytes of a file are the payload.
    File(pb::ReadChunkReply, FileBytes),
    /// To a read: a copy of such bytes, for a slow receiver.
    Copied(pb::ReadChunkReply, Vec<u8>),
    /// An error reply.
    Error(pb::ErrorReply),
}

impl Reply {
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            Self::Error(error) => Outcome::of_reply(error),
            Self::Write
            | Self::Packed
            | Self::Sync
            | Self::Truncate
            | Self::Done
            | Self::Measured(_)
            | Self::Quarantine(_)
            | Self::Disks(_)
            | Self::Backups(_)
            | Self::BackupData(_)
            | Self::Restart(_)
            | Self::Copy(_)
            | Self::Echo(_)
            | Self::Paths(_)
            | Self::Group(_)
            | Self::ShortCircuit(_)
            | Self::Read(..)
            | Self::Remainder(..)
            | Self::File(..)
            | Self::Copied(..) => Outcome::Done,
        }
    }

    /// Copies a payload from its file into memory, which releases the read permit.
    pub(super) fn into_memory(self) -> Self {
        let Self::File(reply, bytes) = self else { return self };
        let mut copy = vec![0; bytes.length];
        match bytes.file.read_exact_at(&mut copy, bytes.offset) {
            Ok(()) => Self::Copied(reply, copy),
            // The attempt to send it will report the error.
            Err(_) => Self::File(reply, bytes),
        }
    }
}
