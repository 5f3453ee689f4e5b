//! Section digests, by which chunkservers compare data without sending it. Checksums cannot do that: all records that
//! end in their own CRC have the same CRC.

use mooseng_types::BLOCK_SIZE;

/// The digest of a section, which is a block or a part of one.
pub type Digest = [u8; 32];

/// The digest of any section of zeros.
pub const ZEROS: Digest = [0; 32];
/// Maximum digests per request. It bounds the time for which a request occupies a disk's thread.
pub const SECTIONS_MAX: usize = 64;

/// Returns the SHA-256 of a section, or [`ZEROS`].
#[must_use]
pub fn of_section(section: &[u8]) -> Digest {
    static HOLE: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    if HOLE.starts_with(section) { ZEROS } else { crate::sha256::digest(section) }
}
