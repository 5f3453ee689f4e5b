//! The ids of volumes and snapshots, and the paths that follow from them. Pure.

use std::fmt;

use mooseng_types::CellId;
use ring::digest::{SHA256, digest};
use tonic::Status;

/// The specification's limit on names and ids, in bytes.
const NAME_MAX: usize = 128;
/// The longest label. Kubernetes' `snapshot-UUID` has this length, and two labels with their tags still fit into an id.
const LABEL_MAX: usize = 45;
const TAG_DIGITS: usize = 16;
/// The part of a snapshot's tag that is not its cell.
const RANDOM_BITS: u32 = 48;

/// The directory of the volumes, below the export's root.
pub(crate) const VOLUMES: &str = "/volumes";
/// The entry of a volume's directory that pods see.
pub(crate) const DATA: &str = "data";
/// The prefix of the entries that stand for its snapshots.
pub(crate) const MARK: &str = "snapshot.";

/// A caller's name in a form that is safe in a path: the name itself if it is plain, and otherwise `_` and its digest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Label(String);

impl Label {
    pub(crate) fn of(name: &str) -> Result<Self, Status> {
        let is_banned = |character: char| character.is_control() && !matches!(character, '\t' | '\n' | '\r');
        if name.is_empty() || name.len() > NAME_MAX || name.contains(is_banned) {
            return Err(Status::invalid_argument(format!(
                "a name has 1 to {NAME_MAX} bytes, and no control characters"
            )));
        }
        // A leading `_` is reserved for digests, so a name with one is hashed too.
        if !name.starts_with('_')
            && let Some(label) = Self::parse(name)
        {
            return Ok(label);
        }
        let hash = digest(&SHA256, name.as_bytes());
        Ok(Self(format!("_{}", hex_simd::encode_to_string(&hash.as_ref()[..16], hex_simd::AsciiCase::Lower))))
    }

    fn parse(text: &str) -> Option<Self> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        (is_plain && (1..=LABEL_MAX).contains(&text.len())).then(|| Self(text.to_owned()))
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// `LABEL.TAG`. The tag is random, so an id never comes to mean a later object of the same name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Id {
    pub(crate) label: Label,
    pub(crate) tag: u64,
}

impl Id {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (label, tag) = text.split_once('.')?;
        let id = Self { label: Label::parse(label)?, tag: u64::from_str_radix(tag, 16).ok()? };
        // Only the canonical spelling is accepted, so that an object has a single id.
        (id.to_string() == text).then_some(id)
    }

    /// Returns a volume's directory, which has its data and its snapshots.
    pub(crate) fn directory(&self) -> String {
        format!("{VOLUMES}/{self}")
    }

    pub(crate) fn entry(&self, name: &str) -> String {
        format!("{VOLUMES}/{self}/{name}")
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:0TAG_DIGITS$x}", self.label, self.tag)
    }
}

/// `VOLUME@SNAPSHOT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotId {
    pub(crate) volume: Id,
    pub(crate) own: Id,
}

impl SnapshotId {
    /// Returns the tag of a new snapshot. It begins with the cell, because the snapshot must be found in that cell even
    /// after a mirror has been promoted to be the primary.
    pub(crate) fn tag(cell: CellId, random: u64) -> u64 {
        u64::from(cell.raw()) << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
    }

    pub(crate) fn cell(&self) -> CellId {
        CellId::from_raw((self.own.tag >> RANDOM_BITS) as u16)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (volume, own) = text.split_once('@')?;
        Some(Self { volume: Id::parse(volume)?, own: Id::parse(own)? })
    }

    /// Returns the entry that keeps the volume's directory from being removed. Unlike the snapshot, it reaches mirrors.
    pub(crate) fn mark(&self) -> String {
        self.volume.entry(&format!("{MARK}{}", self.own))
    }

    pub(crate) fn data(&self) -> String {
        self.volume.entry(&format!("{}/{}/{DATA}", mooseng_types::snapshot::DIRECTORY, self.own))
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.own)
    }
}

/// What the id of a volume refers to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Volume {
    /// A volume that the controller has created.
    Dynamic(Id),
    /// A directory of the export, by its absolute path. The controller never changes it.
    Static(String),
    /// No volume can have this id.
    Unknown,
}

impl Volume {
    pub(crate) fn parse(text: &str) -> Result<Self, Status> {
        match text {
            "" => Err(Status::invalid_argument("the volume's id is missing")),
            _ if !text.starts_with('/') => Ok(Id::parse(text).map_or(Self::Unknown, Self::Dynamic)),
            _ if text.len() > mooseng_types::SYMLINK_MAX
                || text.contains('\0')
                || text.split('/').any(|name| name == "..") =>
            {
                Err(Status::invalid_argument(
                    "the path of a static volume is too long, or contains .. or NUL",
                ))
            }
            _ => Ok(Self::Static(text.to_owned())),
        }
    }

    /// Returns the path that pods see, from the export's root.
    pub(crate) fn data(&self) -> Result<String, Status> {
        match self {
            Self::Static(path) => Ok(path.clone()),
            _ => Ok(self.clone().dynamic()?.entry(DATA)),
        }
    }

    pub(crate) fn dynamic(self) -> Result<Id, Status> {
        match self {
            Self::Dynamic(id) => Ok(id),
            Self::Static(_) => Err(Status::invalid_argument(
                "the driver only mounts a static volume: manage its directory with the mooseng command",
            )),
            Self::Unknown => {
                Err(Status::not_found("no volume has this id; that of a static volume begins with /"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_name_gets_its_own_id_within_the_limit() {
        let hashed = Label::of("a/b").unwrap().to_string();
        let long = "x".repeat(NAME_MAX);
        let names =
            ["pvc-1", "PVC-1", "a/b", "..", ".", "a.b", "a@b", "é\n", &hashed, &long, &long[..LABEL_MAX]];
        let ids = names.map(|name| Id { label: Label::of(name).unwrap(), tag: 7 });
        assert_eq!(ids[0].entry(DATA), "/volumes/pvc-1.0000000000000007/data");
        assert_eq!(ids.iter().map(Id::to_string).collect::<BTreeSet<_>>().len(), names.len());
        for id in ids {
            let snapshot = SnapshotId { volume: id.clone(), own: id };
            assert!(snapshot.to_string().len() <= NAME_MAX);
            assert_eq!(SnapshotId::parse(&snapshot.to_string()), Some(snapshot));
        }
        for name in ["", "a\0", "\u{9b}", &"x".repeat(NAME_MAX + 1)] {
            assert_eq!(Label::of(name).unwrap_err().code(), tonic::Code::InvalidArgument);
        }
    }

    #[test]
    fn only_the_exact_form_is_an_id() {
        let tag = "00000000000000ab";
        for text in [
            "a",
            "a.ab",
            "a.+0000000000000ab",
            "a.00000000000000AB",
            &format!("../a.{tag}"),
            &format!(".{tag}"),
        ] {
            assert_eq!(Volume::parse(text).unwrap(), Volume::Unknown, "{text}");
        }
        assert!(Volume::parse("/a/../b").is_err() && Volume::parse("").is_err());
        assert!(Volume::parse(&format!("/volumes/a.{tag}")).unwrap().dynamic().is_err());
    }
}
