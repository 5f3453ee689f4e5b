//! Mount options, as `-o` and `fstab(5)` give them: the flags of `mount(8)`, and keys of the configuration file.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::common::config::{ClientConfig, MountFlag};

/// Options for `mount(8)` itself, and those that state what always holds.
const IGNORED: [&str; 15] = [
    "",
    "async",
    "auto",
    "comment",
    "default_permissions",
    "defaults",
    "diratime",
    "group",
    "noauto",
    "nodiratime",
    "nofail",
    "nouser",
    "owner",
    "user",
    "users",
];

/// What a new mount does while no leader answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaderWait {
    /// It begins further attempts for this long after the first, and then fails.
    Limited(Duration),
    /// It mounts, and programs wait.
    Unlimited,
}

/// Parsed mount options. Of two that conflict, the later one applies.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) config: Option<PathBuf>,
    pub(super) log_file: Option<PathBuf>,
    /// Keys of the configuration file, with their values.
    pub(super) overrides: Vec<(String, String)>,
    /// Set by `relatime` and `noatime`.
    pub(super) relatime: Option<bool>,
    /// See [`super::stop::Limits::delay`].
    pub(super) stop_delay: Duration,
    /// Whether the export squashes all users. The kernel learns at mount time whether to check permissions, which may
    /// be before the masters can be asked.
    pub(super) expects_all_squash: bool,
    mount_timeout: Option<Duration>,
    is_network_device: bool,
    is_read_only: bool,
    flags: Vec<(MountFlag, bool)>,
}

impl Options {
    pub(super) fn parse(words: &[String]) -> anyhow::Result<Self> {
        let mut options = Self::default();
        for word in words {
            let (key, value) =
                word.split_once('=').map_or((&**word, None), |(key, value)| (key, Some(value)));
            options
                .set(&key.trim().to_ascii_lowercase(), value)
                .with_context(|| format!("option {word:?}"))?;
        }
        Ok(options)
    }

    fn set(&mut self, key: &str, value: Option<&str>) -> anyhow::Result<()> {
        let required =
            || value.filter(|value| !value.is_empty()).with_context(|| format!("write {key}=VALUE"));
        match (key, value) {
            ("ro" | "rw", None) => self.is_read_only = key == "ro",
            ("dev" | "nodev", None) => self.flags.push((MountFlag::Dev, key == "dev")),
            ("suid" | "nosuid", None) => self.flags.push((MountFlag::Suid, key == "suid")),
            ("exec" | "noexec", None) => self.flags.push((MountFlag::NoExec, key == "noexec")),
            ("atime" | "relatime" | "noatime", None) => {
                self.flags.push((MountFlag::NoAtime, key == "noatime"));
                if key != "atime" {
                    self.relatime = Some(key == "relatime");
                }
            }
            ("noacl", None) => self.set("acl", Some("false"))?,
            ("nointr", None) => self.set("intr", Some("false"))?,
            ("_netdev", None) => self.is_network_device = true,
            ("config", _) => self.config = Some(required()?.into()),
            ("log_file", _) => self.log_file = Some(required()?.into()),
            ("mount_timeout", _) => self.mount_timeout = Some(mooseng_types::time::parse(required()?)?),
            // Earlier releases ignore an option with this prefix, so a mount that has it can be downgraded.
            ("x-stop-delay", _) => self.stop_delay = mooseng_types::time::parse(required()?)?,
            ("x-all-squash", None) => self.expects_all_squash = true,
            ("remount", _) => bail!("a running mount cannot change its options; unmount it and mount again"),
            ("hard" | "soft", _) => bail!("a mount is hard unless retry_ms=TIME makes it soft"),
            _ if IGNORED.contains(&key) || key.starts_with("x-") => {}
            _ => {
                self.overrides.retain(|(earlier, _)| earlier != key);
                self.overrides.push((key.to_owned(), value.unwrap_or("true").to_owned()));
            }
        }
        Ok(())
    }

    /// Applies the flags. `rw` does not lift the configuration's `read_only`, because `mount(8)` adds it by default.
    pub(super) fn apply_flags(&self, config: &mut ClientConfig) {
        config.read_only |= self.is_read_only;
        for &(flag, is_set) in &self.flags {
            config.options.retain(|other| *other != flag);
            if is_set {
                config.options.push(flag);
            }
        }
    }

    pub(super) fn patience(&self) -> LeaderWait {
        match self.mount_timeout {
            Some(timeout) => LeaderWait::Limited(timeout),
            None if self.is_network_device => LeaderWait::Unlimited,
            None => LeaderWait::Limited(Duration::ZERO),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> anyhow::Result<Options> {
        Options::parse(&text.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    fn applied(text: &str, mut config: ClientConfig) -> ClientConfig {
        parse(text).unwrap().apply_flags(&mut config);
        config
    }

    #[test]
    fn later_flag_wins() {
        let config = applied("ro,rw,nosuid,suid,dev,nodev,noexec,relatime", ClientConfig::default());
        assert_eq!((config.read_only, config.options), (false, vec![MountFlag::Suid, MountFlag::NoExec]));
        assert!(applied("rw,RO", ClientConfig::default()).read_only);
    }

    #[test]
    fn only_relatime_enables_access_times() {
        let texts = ["rw", "atime", "noatime,relatime,atime", "relatime,noatime"];
        assert_eq!(texts.map(|text| parse(text).unwrap().relatime), [None, None, Some(true), Some(false)]);
    }

    #[test]
    fn rw_keeps_configured_read_only() {
        assert!(applied("rw", ClientConfig { read_only: true, ..ClientConfig::default() }).read_only);
    }

    #[test]
    fn other_options_are_keys_or_ignored() {
        let options =
            parse("defaults,threads=2,nofail,x-systemd.automount,user=ann,exclusive,threads=4").unwrap();
        assert_eq!(options.overrides, [("exclusive".into(), "true".into()), ("threads".into(), "4".into())]);
        for wrong in ["remount", "soft", "config", "log_file=", "mount_timeout=soon", "x-stop-delay"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn boot_time_mount_waits_for_masters() {
        let patience = |text| parse(text).unwrap().patience();
        assert_eq!(patience("rw"), LeaderWait::Limited(Duration::ZERO));
        assert_eq!(patience("_netdev"), LeaderWait::Unlimited);
        assert_eq!(patience("mount_timeout=5m,_netdev"), LeaderWait::Limited(Duration::from_secs(300)));
    }
}
