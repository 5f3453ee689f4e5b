//! What S3 knows of a file beyond its attributes, in one extended attribute (docs/design/s3.md).
//!
//! That attribute is the file's *label*: its ETag, headers, tags and checksum. A program can change the file without
//! the gateway, so the label also identifies the content that it describes, and lapses when that changes.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use mooseng_client::FileSystem;
use mooseng_client::filesystem::{Metadata, Target, XattrMode};
use mooseng_protocol::s3::LONG_VALUE;
use mooseng_types::InodeId;
use prost::Message;
use s3s::dto::ETag;

use crate::call::Call;
use crate::checksum::Checksum;
use crate::error::{Result, if_found, require};
use crate::tag_set::{self, Tag};

pub(crate) const XATTR: &str = "user.mooseng.s3";
pub(crate) const PARTS_MAX: i32 = 10_000;
const USER: &str = "x-amz-meta-";
const STANDARD: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
const HEADER_BYTES_MAX: usize = 6 << 10;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Label {
    /// The first five fields identify the content that the others describe.
    #[prost(uint64, tag = "1")]
    pub(crate) inode: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) version: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) size: u64,
    #[prost(sfixed64, tag = "4")]
    pub(crate) mtime: i64,
    #[prost(sfixed64, tag = "12")]
    pub(crate) btime: i64,
    /// Empty if no gateway has seen the content. A directory with one is an object.
    #[prost(string, tag = "5")]
    pub(crate) etag: String,
    #[prost(btree_map = "string, bytes", tag = "6")]
    pub(crate) headers: BTreeMap<String, Vec<u8>>,
    #[prost(message, optional, tag = "7")]
    pub(crate) checksum: Option<Checksum>,
    /// Marks a directory that exists only for the keys below it.
    #[prost(bool, tag = "8")]
    pub(crate) is_implicit: bool,
    /// The multipart upload that made an object.
    #[prost(string, tag = "9")]
    pub(crate) upload: String,
    /// The key of an upload in progress.
    #[prost(string, tag = "10")]
    pub(crate) key: String,
    /// A hash of the settings with which a gateway has created a directory.
    #[prost(fixed64, tag = "11")]
    pub(crate) settings: u64,
    #[prost(message, repeated, tag = "13")]
    pub(crate) tags: Vec<Tag>,
    /// The parts that made an object.
    #[prost(message, repeated, tag = "14")]
    pub(crate) parts: Vec<EqualParts>,
    /// Set for a part whose content is in its upload's shared file. Its own `etag` is then empty, so that a gateway of an
    /// earlier release refuses it.
    #[prost(message, optional, tag = "15")]
    pub(crate) slot: Option<Slot>,
    /// For an upload in progress, the number of its key's directories that lead to its parts.
    #[prost(uint32, tag = "16")]
    pub(crate) depth: u32,
}

/// A run of consecutive parts of one length.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct EqualParts {
    #[prost(uint32, tag = "1")]
    pub(crate) count: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) length: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Slot {
    #[prost(uint64, tag = "1")]
    pub(crate) offset: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) length: u64,
    #[prost(string, tag = "3")]
    pub(crate) etag: String,
}

/// Whether a header is stored with an object.
pub(crate) fn is_stored(name: &str) -> bool {
    name.starts_with(USER) || STANDARD.contains(&name)
}

impl Label {
    /// Collects the headers and the tags that are stored with an object.
    pub(crate) fn of_request(call: &Call) -> Result<Self> {
        let stored =
            call.headers.iter().filter(|(name, _)| is_stored(name.as_str()) && *name != "content-encoding");
        let mut headers: BTreeMap<String, Vec<u8>> =
            stored.map(|(name, value)| (name.to_string(), value.as_bytes().into())).collect();
        // `aws-chunked` describes the request, not the object.
        let codings = call.header("content-encoding").unwrap_or_default().split(',').map(str::trim);
        let codings = codings.filter(|coding| *coding != "aws-chunked").collect::<Vec<_>>().join(", ");
        if !codings.is_empty() {
            headers.insert("content-encoding".into(), codings.into());
        }
        let label = Self { headers, ..Self::default() };
        require!(
            label.encoded_len() <= HEADER_BYTES_MAX,
            MetadataTooLarge,
            "An object has at most 6 KiB of metadata."
        );
        Ok(Self { tags: tag_set::of_request(call)?, ..label })
    }

    /// Returns the attribute's value for a file with this content.
    pub(crate) fn sealed(&self, stat: &Metadata) -> Bytes {
        Self {
            inode: stat.inode.raw(),
            version: stat.content_version,
            size: stat.size,
            mtime: stat.mtime.raw(),
            btime: stat.btime.raw(),
            ..self.clone()
        }
        .encode_to_vec()
        .into()
    }

    /// Labels the root of a view.
    pub(crate) fn attach(&self, directory: &FileSystem, mode: XattrMode) -> io::Result<()> {
        directory.set_xattr("/", XATTR, &self.encode_to_vec(), mode)
    }
}

/// Returns the ETag of a file whose MD5 is unknown. Clients take a tag without a dash for an MD5, and s3fs takes the
/// digits before the dash for a checksum, so those must change with the content.
fn unlabelled_tag(inode: InodeId, mtime: i64, version: u64) -> String {
    format!("{:x}{mtime:016x}{version:016x}-1", inode.count())
}

/// Returns the content version in an [`unlabelled_tag`] of this inode.
fn version_in_tag(tag: &str, inode: InodeId) -> Option<u64> {
    let digits = tag.strip_prefix(&format!("{:x}", inode.count()))?.strip_suffix("-1")?;
    let (_mtime, version) = digits.split_at_checked(16)?;
    if version.len() == 16 { u64::from_str_radix(version, 16).ok() } else { None }
}

/// A file or directory, and what holds of its label.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    pub(crate) stat: Metadata,
    pub(crate) label: Label,
}

impl Object {
    /// Anyone who may write a file may also set the attribute, so its value is untrusted.
    pub(crate) fn new((stat, value): (Metadata, Bytes)) -> Self {
        let mut label = Label::decode(value).unwrap_or_default();
        let inode = InodeId::from_raw(label.inode);
        let has_time = label.mtime == stat.mtime.raw();
        // `is_same` says that the label describes the present content. The inode numbers are not compared, because the
        // file has another in a snapshot. Another cell may count versions by itself, so across cells the mtime must
        // match too.
        let is_same = (label.btime, label.version, label.size)
            == (stat.btime.raw(), stat.content_version, stat.size)
            && (has_time || inode.cell() == stat.inode.cell());
        // A copy that was made with the attribute and the mtime keeps its headers, though not its ETag.
        let is_copy = inode != stat.inode && has_time && label.size == stat.size;
        let is_valid = (stat.is_dir() || is_same)
            && label.etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        // A lapsed label keeps only its tags and its content type, and also its other headers if the file is such a
        // copy.
        label.headers.retain(|name, _| name == "content-type" || ((is_valid || is_copy) && is_stored(name)));
        Self {
            stat,
            label: if is_valid {
                label
            } else {
                Label { headers: label.headers, tags: label.tags, ..Label::default() }
            },
        }
    }

    pub(crate) fn read(fs: &FileSystem, target: impl Into<Target> + Copy) -> io::Result<Self> {
        Ok(Self::new((fs.metadata(target)?, fs.xattr(target, XATTR)?.unwrap_or_default().into())))
    }

    /// Looks up names in a view's root, in one request.
    pub(crate) fn describe<'a>(
        directory: &FileSystem,
        names: impl IntoIterator<Item = &'a str>,
    ) -> io::Result<Vec<Option<Self>>> {
        let names: Vec<_> = names.into_iter().collect();
        let found = directory
            .describe(names.iter().map(|name| Bytes::copy_from_slice(name.as_bytes())).collect(), XATTR)?;
        let complete = |(name, found): (&str, Option<(Metadata, Bytes)>)| match found {
            // The reply has this marker in place of a label that is too long for it, which is then read by itself.
            Some((_, value)) if value == LONG_VALUE => if_found(Self::read(directory, name)),
            found => Ok(found.map(Self::new)),
        };
        names.into_iter().zip(found).map(complete).collect()
    }

    /// Whether this is an S3 object for a key with a final slash (`has_slash`) or without one. The former needs a
    /// directory with an ETag, and the latter a regular file.
    pub(crate) fn suits(&self, has_slash: bool) -> bool {
        if has_slash { self.stat.is_dir() && !self.label.etag.is_empty() } else { self.stat.is_file() }
    }

    /// Whether it is an empty directory that existed only for the keys below it.
    pub(crate) fn is_unused(&self) -> bool {
        self.stat.is_dir() && self.label.is_implicit && self.stat.size == 0
    }

    pub(crate) fn etag(&self) -> ETag {
        if !self.label.etag.is_empty() {
            return ETag::Strong(self.label.etag.clone());
        }
        ETag::Strong(unlabelled_tag(self.stat.inode, self.stat.mtime.raw(), self.stat.content_version))
    }

    /// Returns the content version in a tag that this file had without a label.
    pub(crate) fn version_in(&self, tag: &str) -> Option<u64> {
        let version = version_in_tag(tag, self.stat.inode)?;
        (self.stat.is_file() && version < self.stat.content_version).then_some(version)
    }

    /// Returns the ranges of the parts from which it was made; none if it was not, or they are unknown.
    pub(crate) fn parts(&self) -> Vec<Range<u64>> {
        let lengths =
            self.label.parts.iter().flat_map(|equal| std::iter::repeat_n(equal.length, equal.count as usize));
        // Returns the range of the next part, and advances `end` past it. An overflow ends the list.
        let place = |end: &mut u64, length: u64| {
            let start = *end;
            *end = start.checked_add(length)?;
            Some(start..*end)
        };
        let parts: Vec<_> = lengths.take(PARTS_MAX as usize).scan(0, place).collect();
        if parts.last().is_some_and(|last| last.end == self.length()) { parts } else { Vec::new() }
    }

    pub(crate) fn length(&self) -> u64 {
        if self.stat.is_dir() { 0 } else { self.stat.size }
    }

    /// Returns the time in whole seconds, as HTTP has it.
    pub(crate) fn modified(&self) -> SystemTime {
        let time = if self.stat.is_dir() { self.stat.btime } else { self.stat.mtime };
        SystemTime::UNIX_EPOCH + Duration::from_secs(time.timespec().0.try_into().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlabelled_tag_names_its_inode_and_version_before_the_dash() {
        let inode = InodeId::from_raw(0x12);
        let tag = unlabelled_tag(inode, -1, 7);
        assert_ne!(tag.split('-').next(), unlabelled_tag(inode, -1, 8).split('-').next());
        assert_eq!(version_in_tag(&tag, inode), Some(7));
        for other in [0x1, 0x13, 0x12f] {
            assert_eq!(version_in_tag(&tag, InodeId::from_raw(other)), None);
        }
    }
}
