//! Checks the parts that several requests have. Pure.

use std::collections::BTreeMap;

use tonic::Status;

use crate::wire::{self, Mode};

/// The size of a volume whose request names none.
const DEFAULT_BYTES: u64 = 1 << 30;
/// The sidecars add parameters of their own with this prefix.
const RESERVED: &str = "csi.storage.k8s.io/";
const CLASS: &str = "class";

/// The sizes that a caller accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Capacity {
    pub(crate) least: u64,
    pub(crate) most: u64,
    /// The size of a new volume.
    pub(crate) wanted: u64,
}

impl Capacity {
    pub(crate) fn of(range: wire::CapacityRange) -> Result<Self, Status> {
        let bytes = |count| u64::try_from(count).map_err(|_| Status::invalid_argument("a size is negative"));
        // A request gives 0 for a size that it leaves open.
        let least = bytes(range.required_bytes)?;
        let limit = Some(bytes(range.limit_bytes)?).filter(|limit| *limit > 0);
        let wanted = if least > 0 { least } else { limit.unwrap_or(DEFAULT_BYTES) };
        let most = limit.unwrap_or(u64::MAX);
        if least > most {
            return Err(Status::invalid_argument("the required size exceeds the limit"));
        }
        Ok(Self { least, most, wanted })
    }
}

/// The restrictions of a bind mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Restrictions {
    pub(crate) read_only: bool,
    pub(crate) no_exec: bool,
}

impl Restrictions {
    pub(crate) fn of(capability: &wire::VolumeCapability) -> Result<Self, Status> {
        let refuse = |message: &str| Err(Status::invalid_argument(message));
        let Some(mount) = &capability.mount else {
            return refuse("a volume is a file system, and no block device: use volumeMode Filesystem");
        };
        if !["", "mooseng"].contains(&mount.fs_type.as_str()) {
            return refuse("the type of the file system is mooseng: correct or omit it");
        }
        let read_only = match capability.access_mode.unwrap_or_default().mode() {
            Mode::Unknown => return refuse("the access mode is missing or unknown"),
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => true,
            Mode::SingleNodeWriter | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => false,
        };
        let mut found = Self { read_only, no_exec: false };
        for flag in mount.mount_flags.iter().flat_map(|mount_flag| mount_flag.split(',')).map(str::trim) {
            match flag.to_ascii_lowercase().as_str() {
                "ro" => found.read_only = true,
                "noexec" => found.no_exec = true,
                "" | "rw" | "exec" | "nosuid" | "nodev" | "noatime" | "defaults" => {}
                // The specification forbids showing a flag, which may be a secret.
                _ => {
                    return refuse(
                        "a volume takes only the mount options ro and noexec: give others to the node's shared mount",
                    );
                }
            }
        }
        Ok(found)
    }
}

pub(crate) fn require_some(capabilities: &[wire::VolumeCapability]) -> Result<(), Status> {
    if capabilities.is_empty() {
        return Err(Status::invalid_argument("the volume's capabilities are missing"));
    }
    Ok(())
}

pub(crate) fn check_all(capabilities: &[wire::VolumeCapability]) -> Result<(), Status> {
    capabilities.iter().try_for_each(|capability| Restrictions::of(capability).map(drop))
}

/// Returns the storage class that a volume's parameters name.
pub(crate) fn class(mut parameters: BTreeMap<String, String>) -> Result<Option<String>, Status> {
    let class =
        parameters.remove(CLASS).map(|class| class.trim().to_owned()).filter(|class| !class.is_empty());
    refuse_unknown(&parameters, "the only one is class")?;
    let is_name = |name: &str| name.len() <= 255 && name.bytes().all(|byte| byte.is_ascii_graphic());
    if class.as_deref().is_none_or(is_name) {
        Ok(class)
    } else {
        Err(Status::invalid_argument("the parameter class is no name: see `mooseng class list`"))
    }
}

pub(crate) fn refuse_unknown(parameters: &BTreeMap<String, String>, hint: &str) -> Result<(), Status> {
    match parameters.keys().find(|key| !key.starts_with(RESERVED)) {
        Some(key) => {
            // The message shows only the start of a long key.
            let key: String = key.chars().take(64).collect();
            Err(Status::invalid_argument(format!("the parameter {key:?} is unknown: {hint}")))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_the_required_one_or_else_the_limit() {
        let wanted = |required_bytes, limit_bytes| {
            Capacity::of(wire::CapacityRange { required_bytes, limit_bytes })
                .ok()
                .map(|capacity| capacity.wanted)
        };
        assert_eq!([wanted(5, 9), wanted(0, 9), wanted(0, 0)], [5, 9, DEFAULT_BYTES].map(Some));
        assert_eq!([wanted(9, 5), wanted(-1, 0), wanted(0, -1)], [None; 3]);
    }

    #[test]
    fn no_flag_lifts_a_read_only_mode() {
        let of = |mode: Mode, flags: &str| {
            let mount = Some(wire::MountVolume { mount_flags: vec![flags.into()], ..Default::default() });
            let access_mode = Some(wire::AccessMode { mode: mode.into() });
            let found = Restrictions::of(&wire::VolumeCapability { block: None, mount, access_mode });
            found.ok().map(|restrictions| (restrictions.read_only, restrictions.no_exec))
        };
        assert_eq!(of(Mode::MultiNodeReaderOnly, "rw"), Some((true, false)));
        assert_eq!(of(Mode::MultiNodeMultiWriter, "nodev"), Some((false, false)));
        assert_eq!(of(Mode::SingleNodeWriter, "RO, noexec,rw"), Some((true, true)));
        assert_eq!([of(Mode::SingleNodeWriter, "suid"), of(Mode::Unknown, "")], [None; 2]);
    }
}
