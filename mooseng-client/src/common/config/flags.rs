//! The key `options`: the flags of `mount(8)`, as in `fstab(5)`.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::{ClientConfig, MountFlag};

/// The effect of the key. Of two flags that conflict, the later one applies.
#[derive(Debug, Default)]
pub(super) struct Flags {
    set: Vec<MountFlag>,
    allow_other: bool,
    pub(super) relatime: bool,
}

impl Flags {
    fn add(&mut self, word: &str) -> Result<(), String> {
        let (flag, is_set) = match word {
            "ro" | "rw" => (MountFlag::Ro, word == "ro"),
            "dev" | "nodev" => (MountFlag::Dev, word == "dev"),
            "suid" | "nosuid" => (MountFlag::Suid, word == "suid"),
            "noexec" | "exec" => (MountFlag::NoExec, word == "noexec"),
            "noatime" | "atime" | "relatime" => {
                // `relatime` turns the rule on, `noatime` turns it off, and `atime` leaves it as it is.
                self.relatime = word == "relatime" || (self.relatime && word == "atime");
                (MountFlag::NoAtime, word == "noatime")
            }
            "allow_other" => {
                self.allow_other = true;
                return Ok(());
            }
            // These always hold, or concern only `mount(8)`.
            ""
            | "async"
            | "auto"
            | "default_permissions"
            | "defaults"
            | "noauto"
            | "nodiratime"
            | "nofail"
            | "_netdev" => return Ok(()),
            _ => {
                return Err(format!(
                    "{word:.40} is not one of ro, rw, dev, nodev, suid, nosuid, exec, noexec, atime, relatime, noatime and allow_other"
                ));
            }
        };
        self.set.retain(|other| *other != flag);
        if is_set {
            self.set.push(flag);
        }
        Ok(())
    }

    /// Stores the flags in `config`. The flag `rw` only undoes an earlier `ro`, and does not override the key
    /// `read_only`.
    pub(super) fn apply(self, config: &mut ClientConfig) {
        config.allow_other |= self.allow_other;
        config.options = self.set;
    }
}

impl<'de> Deserialize<'de> for Flags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut flags = Self::default();
        for word in Vec::<String>::deserialize(deserializer)?.iter().flat_map(|item| item.split(',')) {
            flags.add(&word.trim().to_ascii_lowercase()).map_err(D::Error::custom)?;
        }
        Ok(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_flags_are_accepted() {
        let config = ClientConfig::parse("options = ['rw', 'allow_other']").unwrap();
        assert_eq!((config.read_only, config.allow_other, config.options), (false, true, vec![]));
        let config = ClientConfig::parse("options = 'defaults, RO,suid,nosuid,noexec'").unwrap();
        assert_eq!((config.read_only, config.options), (true, vec![MountFlag::Ro, MountFlag::NoExec]));
    }
}
