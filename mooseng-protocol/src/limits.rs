//! Request size limits. Senders observe them, and masters refuse oversized requests before proposing, so that
//! everything forwarded between masters fits in a frame.

pub use mooseng_types::UNACKED_MAX;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{FORGET_MAX, HELD_BACK_MAX};

/// Chunks per `CommitWriteRequest`. A larger commit is split in index order; each request gives the size up to the end
/// of its chunks, and the last gives the full size.
pub const COMMIT_MAX: usize = 1024;
/// Indexes of one `ReleaseLeaseRequest`.
pub const INDEXES_MAX: usize = 1024;
/// Failed servers per `GrantWriteRequest`.
pub const FAILED_MAX: usize = 64;
/// Inodes of one `ReleaseRequest`.
pub const RELEASE_MAX: usize = 4096;
/// Files of one `ReturnLocksRequest`, and of each list in a `LockNotice`.
pub const LOCK_FILES_MAX: usize = 1024;
/// Files of one `AcknowledgeRevocationRequest`, and of its reply.
pub const REVOKED_MAX: usize = 4096;
/// Files that one session may have open: the list of a `ResumeSessionRequest` is complete.
pub const OPEN_MAX: usize = 400_000;
/// Changes of one `BatchRequest`.
pub const BATCH_MAX: usize = 64;
/// Changes of one `BatchRequest` since format version 14. Together they must still fit into one log entry.
pub const LARGE_BATCH_MAX: usize = 1024;
/// Per session: closed files awaiting write-back, and directories with unsent delegated operations.
pub const WRITE_BACK_MAX: usize = 1024;
/// Chunks of one `LocateReply`; more are located by further requests.
pub const LOCATE_MAX: u32 = 1024;
/// Entries of one `ReaddirReply`.
pub const LISTING_MAX: usize = 4096;
/// Bytes of a client's name; more are cut off.
pub const CLIENT_NAME_MAX: usize = 200;
/// Bytes of a chunkserver's or a master's name or address.
pub const TEXT_MAX: usize = 255;
/// The `other_addresses` of one server.
#[doc(hidden)]
pub const OTHER_ADDRESSES_MAX: usize = mooseng_types::address::OTHER_ADDRESSES_MAX;
/// Bytes of one `EchoRequest`.
#[doc(hidden)]
pub const ECHO_BYTES_MAX: usize = 128 << 10;
/// Disks of one chunkserver.
pub const DISKS_MAX: usize = 256;
/// Progressing fetches that one heartbeat lists.
#[doc(hidden)]
pub const FETCHING_MAX: usize = 1024;
/// Bytes of an error message; longer ones are truncated.
pub const MESSAGE_MAX: usize = 1024;
/// Objects of one `Forget`.
pub const INVALIDATE_MAX: usize = 4096;
/// Files whose content comes with one `ReaddirReply`.
pub const CONTENTS_MAX: u32 = 512;
/// Files of one `LocateFilesRequest` or `ReadChunksRequest`.
pub const GROUP_FILES_MAX: usize = 64;
/// The bytes that one `ReadChunksRequest` asks for.
pub const GROUP_BYTES_MAX: usize = 1 << 20;
/// Copies of one `MeasureCopiesRequest`.
pub const MEASURED_MAX: usize = 256;
/// Extents of one `WriteExtentsRequest`.
pub const EXTENTS_MAX: usize = 256;
/// The payload of one `WriteExtentsRequest`.
pub const EXTENTS_BYTES_MAX: usize = 1 << 20;
/// Chunk ids per reservation, and chunks per packed write.
pub const RESERVED_CHUNKS_MAX: u32 = 256;
/// The length of a packed chunk, and the payload of a packed write.
pub const PACKED_BYTES_MAX: usize = 1 << 20;
