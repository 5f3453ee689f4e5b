//! Legacy log entries. A converted entry is the byte 0 followed by the entry in the current format.

use crate::codec::v1::FORMAT;
use crate::codec::{CodecError, Reader};
use crate::command::{ClusterCommand, Command, ContentCommand, Entry, Request};
use crate::history::Users;
use mooseng_types::RequestId;

/// The first byte of a converted entry. No format has this number.
const MARK: u8 = 0;

const GRANT_WRITE: u8 = 13;
const WRITE_INLINE: u8 = 15;
/// The highest command number of the legacy release.
const LAST_COMMAND: u8 = 20;

/// An entry read from the log, which may be a converted legacy entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoggedEntry {
    /// The entry.
    pub entry: Entry,
    pub(super) users: Users,
    pub(super) is_legacy: bool,
}

impl LoggedEntry {
    /// Decodes a current or a converted entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let converted = bytes.strip_prefix(&[MARK]);
        let (entry, users) = Entry::decode_with_users(converted.unwrap_or(bytes))?;
        Ok(Self { entry, users, is_legacy: converted.is_some() })
    }
}

/// Converts a legacy entry. An entry that is already converted is returned unchanged.
pub fn convert_entry(bytes: &[u8]) -> Result<Vec<u8>, CodecError> {
    if bytes.first() == Some(&MARK) {
        return LoggedEntry::decode(bytes).map(|_| bytes.to_vec());
    }
    Ok([&[MARK], decode(bytes)?.encode().as_slice()].concat())
}

/// Whether these commands create a namespace and are all valid in the legacy format. This identifies a legacy master that stopped
/// before its store had a root directory.
pub fn is_legacy_log<'a>(commands: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let mut has_bootstrap = false;
    for bytes in commands {
        let Ok(entry) = decode(bytes) else { return false };
        has_bootstrap |= matches!(entry.command, Command::Cluster(ClusterCommand::Bootstrap { .. }));
    }
    has_bootstrap
}

fn decode(bytes: &[u8]) -> Result<Entry, CodecError> {
    let (format, mut r) = Reader::new(bytes)?;
    if format != FORMAT {
        return Err(CodecError::Format(format));
    }
    let stamp = r.time()?;
    let request = r.option(|r| {
        let id = RequestId { session: r.session()?, seq: r.var()? };
        Ok(Request { id, acked_below: r.var()? })
    })?;
    // Two commands have gained fields since. The other legacy commands have the current encoding.
    let command = match r.u8()? {
        GRANT_WRITE => ContentCommand::GrantWrite {
            session: r.session()?,
            inode: r.inode()?,
            index: r.index()?,
            candidates: r.list(Reader::server)?,
            failed: r.list(Reader::server)?,
            up: Vec::new(),
            nothing_written: false,
            renew: false,
        },
        WRITE_INLINE => ContentCommand::WriteInline {
            inode: r.inode()?,
            offset: r.narrow()?,
            append: false,
            data: r.bytes()?,
        },
        ..=LAST_COMMAND => return Entry::decode(bytes),
        _ => return Err(CodecError::Value("command")),
    };
    r.finish(Entry { stamp, request, command: command.into() })
}
