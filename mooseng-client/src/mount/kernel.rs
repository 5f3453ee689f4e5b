//! Has the kernel mount a file system, with the options of the configuration.

use fuser::{Filesystem, MountOption, Session, SessionACL};

use super::place::Place;
use super::point;
use super::source::Source;
use crate::common::config::{ClientConfig, MountFlag};

/// The first kernel whose `mount(2)` takes the option `subtype`.
const SUBTYPE_SINCE: (u32, u32) = (5, 4);

/// Mounts, and returns a session that is not running yet.
pub(super) fn mount<F: Filesystem>(
    filesystem: F,
    config: &ClientConfig,
    source: &Source,
    kernel_checks: bool,
) -> anyhow::Result<Session<F>> {
    let mut options = session_config(config);
    options.mount_options = mount_options(config, config.read_only, kernel_checks);
    options.mount_options.extend(name_options(source.name(&config.masters), &kernel_release()));
    let wants_allow_other = config.allow_other && !rustix::process::geteuid().is_root();
    Session::new(filesystem, &config.mount_point, &options)
        .map_err(|error| point::explain(&config.mount_point, &error, wants_allow_other))
}

pub(super) fn session_config(config: &ClientConfig) -> fuser::Config {
    let mut session = fuser::Config::default();
    let is_shared = rustix::process::geteuid().is_root() || config.allow_other;
    session.acl = if is_shared { SessionACL::All } else { SessionACL::Owner };
    // The additional thread keeps reading while all others wait for servers.
    session.n_threads = Some(config.threads + 1);
    session
}

/// Returns the place of the file system that was just mounted, and tunes its read-ahead.
pub(super) fn locate_and_tune(config: &ClientConfig) -> Place {
    let device = mooseng_env::mount_table::at(&config.mount_point).map(|entry| entry.device);
    if let Some(device) = &device {
        point::raise_read_ahead(device, kernel_version(&kernel_release()));
    }
    Place { point: config.mount_point.clone(), device }
}

fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Returns the first two numbers of a kernel's release.
fn kernel_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(['.', '-']).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Returns the options that set the source and the type in the mount table.
fn name_options(source: String, kernel_release: &str) -> Vec<MountOption> {
    if kernel_version(kernel_release) < SUBTYPE_SINCE {
        // The type may be just `fuse`, so the source has to identify the file system.
        return vec![MountOption::FSName("mooseng".into()), MountOption::Subtype("mooseng".into())];
    }
    vec![MountOption::FSName(source), MountOption::CUSTOM("subtype=mooseng".into())]
}

fn mount_options(config: &ClientConfig, is_read_only: bool, kernel_checks: bool) -> Vec<MountOption> {
    let mut options = Vec::from_iter(kernel_checks.then_some(MountOption::DefaultPermissions));
    if is_read_only {
        options.push(MountOption::RO);
    }
    let flag = |flag: &MountFlag| match flag {
        MountFlag::Dev => Some(MountOption::Dev),
        MountFlag::Suid => Some(MountOption::Suid),
        MountFlag::NoExec => Some(MountOption::NoExec),
        MountFlag::NoAtime => Some(MountOption::NoAtime),
        // Already added above.
        MountFlag::Ro => None,
    };
    options.extend(config.options.iter().filter_map(flag));
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_and_suid_are_opt_in() {
        let options = |text: &str| {
            let config = ClientConfig::parse(text).unwrap();
            mount_options(&config, config.read_only, true)
        };
        let usual = options("");
        assert!(usual.contains(&MountOption::NoAtime) && !usual.contains(&MountOption::RO));
        assert!(!usual.contains(&MountOption::Dev) && !usual.contains(&MountOption::Suid));
        let all = options("options = [\"dev\", \"suid\", \"ro\", \"noexec\"]");
        for option in [MountOption::Dev, MountOption::Suid, MountOption::RO, MountOption::NoExec] {
            assert!(all.contains(&option), "{option:?}");
        }
        assert!(!all.contains(&MountOption::NoAtime));
    }

    #[test]
    fn source_is_shown_where_the_kernel_has_subtypes() {
        let source = |release| name_options("m1:/a".into(), release).remove(0);
        assert_eq!(source("6.1.0-18-amd64"), MountOption::FSName("m1:/a".into()));
        assert_eq!(source("5.10-rc1"), MountOption::FSName("m1:/a".into()));
        assert_eq!(source("4.19.0"), MountOption::FSName("mooseng".into()));
    }
}
