//! Administrative requests about one file, which a mount relays to the masters for the file's owner.
//!
//! A request is the name of a virtual extended attribute. Reading it returns the leader's reply; for a change, that of
//! a dry run. Writing it makes the change, so the kernel refuses changes on a read-only mount. The daemon's side is
//! `operations/file_requests.rs`.

use std::io;
use std::path::Path;

use rustix::fs::XattrFlags;
use rustix::io::{Errno, retry_on_intr};

pub(crate) const PREFIX: &str = "system.mooseng.file.";
/// The kernel's limit on the value of an attribute.
pub(crate) const VALUE_MAX: usize = 64 << 10;
/// The most bytes of a path that fit into the name of an attribute.
const PATH_MAX: usize = 72;
/// The first byte of a value that holds a protobuf reply.
pub(crate) const REPLY: u8 = 0;
/// The first byte of a value that holds an error message.
pub(crate) const ERROR: u8 = 1;
/// The value if the masters do not take the request from a client.
pub(crate) const FORBIDDEN: u8 = 2;
/// The value if the mount's export does not allow the request.
pub(crate) const CONFINED: u8 = 3;

/// A request about a file, directory or other object on a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileRequest {
    /// A page of the file's chunks: a `ListChunksReply`.
    Chunks {
        /// The first chunk index.
        from_index: u32,
    },
    /// The numbers, names and addresses of the chunkservers: a `ClusterStatusReply` with nothing else.
    Servers,
    /// The storage class: an `ExplainClassReply` with only its `objects`.
    Class,
    /// Sets the storage class: a `SetClassReply`.
    SetClass(String),
    /// Accepts the best remaining copy of a chunk: a `RescueChunkReply`.
    Rescue {
        /// The chunk's index in the file.
        index: u32,
        /// Whether to go on although an offline server may have a complete copy.
        force: bool,
    },
    /// The totals of the tree: a `GetUsageReply`. Any user who can read the object may ask.
    Usage,
    /// The quotas that limit it: a `QuotasReply`.
    Quotas,
    /// What a copy needs beyond its attributes: a `GetOriginalReply`. Any reader may ask.
    Original,
    /// A page of the changes of a directory in a snapshot: a `ListChangesReply`. Any reader may ask.
    Changes {
        /// The inode of the same directory in another snapshot, or now.
        other: u64,
        /// Where the page begins.
        cursor: Vec<u8>,
    },
    /// Takes or renews a directory's temporary snapshot with this token: a `CreateSnapshotReply`.
    HoldSnapshot(u64),
    /// Removes it.
    ReleaseSnapshot(u64),
    /// Like `Quotas`, without those of its owners. Any reader may ask.
    DirectoryQuotas,
    /// Names a directory as the source of the job with this token: an `Empty`. Anyone who can reach it may.
    JobSource(u64),
    /// Sends the `TreeJobRequest` that the caller has [offered](Self::offer) to a directory: a `TreeJobReply`.
    Job(u64),
    /// A page of the recent changes below a directory: a `ListHistoryReply`. Only root and the user who mounted may ask.
    History {
        /// The epoch, index and ordinal at which the page begins.
        from: Option<(u64, u64, u32)>,
        /// Earlier changes are left out.
        since_ns: i64,
        /// Selects a path below the directory. Only its first names count, so the page may have further changes.
        path: Vec<u8>,
    },
}

/// Why a mount did not carry out a [`FileRequest`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileRequestError {
    /// The caller is neither root nor the owner.
    #[error("it belongs to another user")]
    NotOwner,
    /// The daemon is from an earlier release.
    #[error("the mount daemon is too old for this command")]
    Unsupported,
    /// The masters are from an earlier release, which takes the request only from an administrator.
    #[error("the masters are too old to take this command from a mount")]
    MastersTooOld,
    /// The mount's export does not allow it.
    #[error("the export of this mount does not allow this")]
    Confined,
    /// The masters refused the request.
    #[error("{0}")]
    Refused(String),
    /// A system call has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Errno> for FileRequestError {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::PERM => Self::NotOwner,
            Errno::NODATA | Errno::OPNOTSUPP => Self::Unsupported,
            other => Self::Io(other.into()),
        }
    }
}

impl FileRequest {
    /// Returns the leader's reply about the object at `path`, without changing anything. Follows no final link.
    pub fn ask<R: prost::Message + Default>(&self, path: &Path) -> Result<R, FileRequestError> {
        let mut value = vec![0; VALUE_MAX];
        let length = retry_on_intr(|| rustix::fs::lgetxattr(path, self.attribute(), &mut value[..]))?;
        match value[..length].split_first() {
            Some((&REPLY, reply)) => Ok(R::decode(reply).map_err(io::Error::other)?),
            Some((&ERROR, text)) => {
                Err(FileRequestError::Refused(String::from_utf8_lossy(text).into_owned()))
            }
            Some((&FORBIDDEN, _)) => Err(FileRequestError::MastersTooOld),
            Some((&CONFINED, _)) => Err(FileRequestError::Confined),
            _ => Err(FileRequestError::Unsupported),
        }
    }

    /// Makes a change, and returns the reply of the dry run that precedes it.
    pub fn apply<R: prost::Message + Default>(&self, path: &Path) -> Result<R, FileRequestError> {
        // An old daemon fails the dry run, so it never gets the write, which it would store as an ordinary attribute.
        let reply = self.ask(path)?;
        rustix::fs::lsetxattr(path, self.attribute(), &[], XattrFlags::empty())?;
        Ok(reply)
    }

    /// Leaves a message with the mount, which a later [`Self::ask`] sends to the masters. Two calls are needed because
    /// the kernel locks the directory during this one, so the mount must not wait for the masters in it.
    ///
    /// An older daemon would store the message as an ordinary attribute. The caller must therefore first `ask` for
    /// something that such a daemon lacks.
    pub fn offer(&self, path: &Path, message: &impl prost::Message) -> Result<(), FileRequestError> {
        Ok(retry_on_intr(|| {
            rustix::fs::lsetxattr(path, self.attribute(), &message.encode_to_vec(), XattrFlags::empty())
        })?)
    }

    fn attribute(&self) -> String {
        match self {
            Self::Chunks { from_index } => format!("{PREFIX}chunks.{from_index}"),
            Self::Servers => format!("{PREFIX}servers"),
            Self::Usage => format!("{PREFIX}usage"),
            Self::Quotas => format!("{PREFIX}quotas"),
            Self::DirectoryQuotas => format!("{PREFIX}quotas.directories"),
            Self::Original => format!("{PREFIX}original"),
            Self::Changes { other, cursor } => {
                cursor.iter().fold(format!("{PREFIX}changes.{other}"), |name, byte| format!("{name}.{byte}"))
            }
            Self::HoldSnapshot(token) => format!("{PREFIX}hold.{token}"),
            Self::ReleaseSnapshot(token) => format!("{PREFIX}release.{token}"),
            Self::JobSource(token) => format!("{PREFIX}job-source.{token}"),
            Self::Job(token) => format!("{PREFIX}job.{token}"),
            Self::History { from, since_ns, path } => {
                // The attribute's name gets, in hex, as many whole leading names of the path as fit into `PATH_MAX`.
                let ends = (0..=PATH_MAX).filter(|at| *at == path.len() || path.get(*at) == Some(&b'/'));
                let start = &path[..ends.max().unwrap_or(0)];
                let name = start
                    .iter()
                    .fold(format!("{PREFIX}history.{since_ns}."), |name, byte| format!("{name}{byte:02x}"));
                from.iter()
                    .fold(name, |name, (epoch, index, ordinal)| format!("{name}.{epoch}.{index}.{ordinal}"))
            }
            Self::Class => format!("{PREFIX}class"),
            Self::SetClass(name) => format!("{PREFIX}set-class.{name}"),
            Self::Rescue { index, force: false } => format!("{PREFIX}rescue.{index}"),
            Self::Rescue { index, force: true } => format!("{PREFIX}force-rescue.{index}"),
        }
    }

    pub(crate) fn parse(attribute: &[u8]) -> Option<Self> {
        let request = str::from_utf8(attribute).ok()?.strip_prefix(PREFIX)?;
        Some(match request.split_once('.').unwrap_or((request, "")) {
            ("chunks", index) => Self::Chunks { from_index: index.parse().ok()? },
            ("servers", "") => Self::Servers,
            ("usage", "") => Self::Usage,
            ("quotas", "") => Self::Quotas,
            ("quotas", "directories") => Self::DirectoryQuotas,
            ("original", "") => Self::Original,
            ("changes", numbers) => {
                let mut numbers = numbers.split('.');
                Self::Changes {
                    other: numbers.next()?.parse().ok()?,
                    cursor: numbers.map(|number| number.parse().ok()).collect::<Option<_>>()?,
                }
            }
            ("hold", token) => Self::HoldSnapshot(token.parse().ok()?),
            ("release", token) => Self::ReleaseSnapshot(token.parse().ok()?),
            ("job-source", token) => Self::JobSource(token.parse().ok()?),
            ("job", token) => Self::Job(token.parse().ok()?),
            ("history", fields) => Self::parse_history(fields)?,
            ("class", "") => Self::Class,
            ("set-class", name) => Self::SetClass(name.to_owned()),
            ("rescue", index) => Self::Rescue { index: index.parse().ok()?, force: false },
            ("force-rescue", index) => Self::Rescue { index: index.parse().ok()?, force: true },
            _ => return None,
        })
    }

    fn parse_history(fields: &str) -> Option<Self> {
        let fields: Vec<&str> = fields.split('.').collect();
        let (&[since_ns, hex], cursor) = fields.split_first_chunk()?;
        let from = match cursor {
            [] => None,
            [epoch, index, ordinal] => {
                Some((epoch.parse().ok()?, index.parse().ok()?, ordinal.parse().ok()?))
            }
            _ => return None,
        };
        let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        let path = (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        Some(Self::History { from, since_ns: since_ns.parse().ok()?, path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_path_is_cut_after_a_name_to_fit_an_attribute_name() {
        let request = |path: &str| FileRequest::History {
            from: Some((u64::MAX, u64::MAX, u32::MAX)),
            since_ns: i64::MIN,
            path: path.into(),
        };
        let start = format!("/{}", "a".repeat(PATH_MAX - 1));
        let attribute = request(&format!("{start}/b")).attribute();
        assert!(attribute.len() <= 255, "{attribute}");
        assert_eq!(FileRequest::parse(attribute.as_bytes()), Some(request(&start)));
        assert_eq!(
            FileRequest::parse(request(&format!("{start}b")).attribute().as_bytes()),
            Some(request(""))
        );
    }

    #[test]
    fn requests_round_trip_through_attribute_names() {
        let rescue = |force| FileRequest::Rescue { index: 7, force };
        let named = [
            FileRequest::Usage,
            FileRequest::Servers,
            FileRequest::Class,
            FileRequest::SetClass("a.b".into()),
        ];
        let numbered = [
            FileRequest::Chunks { from_index: 9 },
            FileRequest::Changes { other: 3, cursor: vec![0, 255] },
            FileRequest::HoldSnapshot(1),
            FileRequest::JobSource(2),
            FileRequest::Job(3),
            FileRequest::History { from: None, since_ns: 0, path: b"/a.b/\xff".to_vec() },
            FileRequest::History { from: Some((1, 2, 3)), since_ns: -4, path: Vec::new() },
            rescue(false),
            rescue(true),
        ];
        for request in named.into_iter().chain(numbered) {
            assert_eq!(FileRequest::parse(request.attribute().as_bytes()), Some(request));
        }
        for other in ["user.class", "system.mooseng.file.chunks.x", "system.mooseng.file.class.1"] {
            assert_eq!(FileRequest::parse(other.as_bytes()), None);
        }
    }
}
