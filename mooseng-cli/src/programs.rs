//! The other names of this binary. Started through a link with such a name, it runs that program.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::CommandFactory as _;

use crate::mount_tools;

/// A program within this binary.
#[derive(Debug)]
pub(crate) struct Program {
    names: &'static [&'static str],
    /// Runs it; the first argument is its name.
    pub(crate) run: fn(Vec<OsString>) -> ExitCode,
    /// Describes its command line.
    command: fn() -> clap::Command,
}

/// The helpers have a second name, because the mount table shows the type `fuse.mooseng`. For a file system that is
/// mounted, `mount(8)` and `umount(8)` look for the helper of that type.
static ALL: [Program; 5] = [
    Program { names: &["mooseng-master"], run: mooseng_master::run, command: mooseng_master::command },
    Program {
        names: &["mooseng-chunkserver"],
        run: mooseng_chunkserver::run,
        command: mooseng_chunkserver::command,
    },
    Program {
        names: &["mooseng-mount"],
        run: mooseng_client::run_supervised,
        command: mooseng_client::command,
    },
    Program {
        names: &["mount.mooseng", "mount.fuse.mooseng"],
        run: mount_tools::mount,
        command: mount_tools::Mount::command,
    },
    Program {
        names: &["umount.mooseng", "umount.fuse.mooseng"],
        run: mount_tools::umount,
        command: mount_tools::Umount::command,
    },
];

/// It gets no manual page, because MooseFS has one of this name.
static MOOSEFS: Program = Program {
    names: &["mount.moosefs"],
    run: mount_tools::mount_moosefs,
    command: mount_tools::Mount::command,
};

/// Returns the program that the first argument names; `None` stands for `mooseng`.
pub(crate) fn named(args: &[OsString]) -> Option<&'static Program> {
    let name = Path::new(args.first()?).file_name()?.to_str()?;
    ALL.iter().chain([&MOOSEFS]).find(|program| program.names.contains(&name))
}

/// Describes the command lines of all programs.
pub(crate) fn commands() -> impl Iterator<Item = clap::Command> {
    ALL.iter().map(|program| (program.command)())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_selects_program() {
        let selected =
            |path: &str| named(&[path.into()]).map(|program| (program.command)().get_name().to_owned());
        assert_eq!(selected("/usr/bin/mooseng-master").as_deref(), Some("mooseng-master"));
        assert_eq!(selected("/sbin/umount.fuse.mooseng").as_deref(), Some("umount.mooseng"));
        for other in ["mooseng", "mooseng-0.2", "/opt/mooseng-master/mooseng", ""] {
            assert_eq!(selected(other), None, "{other}");
        }
        assert!(named(&[]).is_none());
    }

    #[test]
    fn command_definitions_are_consistent() {
        commands().for_each(clap::Command::debug_assert);
    }
}
