//! `mount.mooseng`, `mount.moosefs` and `umount.mooseng`, the programs that `mount(8)` and `umount(8)` run. They take the
//! arguments and use the exit codes of those commands.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use mooseng_client::{ControlError, UnmountMode};

use crate::command::mount::start::{OPTIONS_HELP, Request};
use crate::exit::Exit;
use crate::{mfs, output};

/// `mount(8)`: incorrect invocation.
const USAGE: u8 = 1;
/// `mount(8)`: mount failure.
const FAILURE: u8 = 32;

/// Mount a MooseNG file system; run by mount(8)
///
/// Mounts a directory of a MooseNG cluster, and returns when it is ready. mount(8) runs this program for the type
/// mooseng. A line in fstab(5) looks like this:
///
/// m1,m2,m3:/ /mnt/mooseng mooseng _netdev 0 0
///
/// The exit code is 0 on success, 1 for wrong arguments or settings, and 32 if the mount failed.
#[derive(Debug, Parser)]
#[command(name = "mount.mooseng", version = mooseng_env::version::text())]
pub(crate) struct Mount {
    /// Comma-separated masters, and the directory of the cluster to mount
    #[arg(value_name = "MASTERS[:/SUBDIR]")]
    source: String,
    /// Directory to mount on
    #[arg(value_name = "DIR")]
    mount_point: PathBuf,
    /// Comma-separated mount options
    #[arg(short, long_help = OPTIONS_HELP)]
    options: Vec<String>,
    /// Check the options without mounting
    #[arg(short)]
    fake: bool,
    /// Ignored; unknown options are always refused
    #[arg(short)]
    sloppy: bool,
    #[command(flatten)]
    common: Common,
}

/// Unmount a MooseNG file system once its data is durable; run by umount(8)
///
/// Waits until everything written through the mount is durable, and unmounts it, as `mooseng umount` does.
///
/// The exit code is 0 on success, 1 for wrong arguments, and 32 if the mount is busy or data was lost.
#[derive(Debug, Parser)]
#[command(name = "umount.mooseng", version = mooseng_env::version::text())]
pub(crate) struct Umount {
    /// Mount point
    #[arg(value_name = "DIR")]
    mount_point: PathBuf,
    /// Detach without waiting; the daemon saves its data once the last file is closed
    #[arg(short)]
    lazy: bool,
    /// Fail all waiting calls and unmount without waiting; the daemon saves the data that it has received
    #[arg(short)]
    force: bool,
    /// Ignored
    #[arg(short)]
    read_only: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
struct Common {
    /// Ignored
    #[arg(short)]
    no_mtab: bool,
    /// Ignored
    #[arg(short)]
    verbose: bool,
    /// Ignored
    #[arg(short = 't', value_name = "TYPE")]
    kind: Option<String>,
}

pub(crate) fn mount(args: Vec<OsString>) -> ExitCode {
    run(args, |args: Mount| {
        let request =
            Request { source: &args.source, mount_point: &args.mount_point, options: &args.options };
        if args.fake { request.check() } else { request.mount() }
    })
}

/// Mounts for the type `moosefs`. The flags are those of `mount(8)`, and the source and the options those of `mfsmount`.
pub(crate) fn mount_moosefs(args: Vec<OsString>) -> ExitCode {
    run(args, |args: Mount| {
        let given = args.options.iter().flat_map(|list| list.split(','));
        let options: Vec<String> = std::iter::once("allow_other").chain(given).map(str::to_owned).collect();
        let start = mfs::translate_mount(Some(&args.source), Some(&args.mount_point), &options)
            .map_err(|error| Exit::Usage.error(error))?;
        if !args.fake {
            return mfs::mount_once(&mfs::target()?, &start).map(drop);
        }
        let source = start.source.as_deref().unwrap_or_default();
        Request { source, mount_point: &start.mount_point, options: &start.options }.check()
    })
}

pub(crate) fn umount(args: Vec<OsString>) -> ExitCode {
    run(args, |args: Umount| {
        unmount(&args).with_context(|| format!("umount {}", output::path(&args.mount_point)))
    })
}

fn run<A: Parser>(args: Vec<OsString>, act: impl FnOnce(A) -> anyhow::Result<()>) -> ExitCode {
    match A::try_parse_from(args).map(act) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => {
            output::error(&error);
            ExitCode::from(if Exit::of(&error) == Exit::Usage { USAGE } else { FAILURE })
        }
        Err(error) => {
            drop(error.print());
            if error.use_stderr() { ExitCode::from(USAGE) } else { ExitCode::SUCCESS }
        }
    }
}

fn unmount(args: &Umount) -> Result<(), ControlError> {
    let path = &args.mount_point;
    if args.lazy || args.force {
        return mooseng_client::unmount_unsynced(path, UnmountMode { lazy: args.lazy, force: args.force });
    }
    let error = match mooseng_client::unmount(path) {
        Ok(_) => return Ok(()),
        Err(error) => error,
    };
    let is_mounted = mooseng_client::mount_source(path).is_some();
    match error {
        // The daemon had died, and its mount is gone anyway.
        ControlError::Disconnected if !is_mounted => {}
        // The sync is impossible, so a plain unmount follows: root cannot open another user's mount, and a daemon of an
        // earlier release cannot sync.
        ControlError::Io(_) | ControlError::Unsupported if is_mounted => {
            mooseng_client::unmount_unsynced(path, UnmountMode::default())?;
        }
        error => return Err(error),
    }
    output::note(&format!("{}: unmounted without a sync: {error}", output::path(path)));
    Ok(())
}
