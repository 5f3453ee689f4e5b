//! Two users on two mounts take the same name at once. The outcome must be that of one order of their calls.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Barrier;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, linkat, openat, renameat, symlinkat, unlinkat};
use rustix::io::Errno;

const ROUNDS: u32 = 20;
const FIRST_USER: u32 = 61_001;

type Outcome = rustix::io::Result<()>;

pub(super) fn races(points: [&Path; 2]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("two_mounts: races between users need root");
        return Ok(());
    }
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    for (name, mode) in [("races", 0o777), ("races-sticky", 0o1777)] {
        fs::create_dir(points[0].join(name))?;
        set_mode(&points[0].join(name), mode)?;
    }
    std::os::unix::fs::chown(points[0].join("races-sticky"), Some(FIRST_USER), None)?;
    let open = |name| anyhow::Ok([File::open(points[0].join(name))?, File::open(points[1].join(name))?]);
    let (plain, sticky, full) = (open("races")?, open("races-sticky")?, points[0].join("races/full"));
    let create = |at: &File, name: &str| {
        openat(at, name, OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC, Mode::from(0o600)).map(drop)
    };
    for round in 0..ROUNDS {
        let both = race(&plain, &format!("private-{round}"), [&create, &create])?;
        ensure!(both.contains(&Ok(())) && both.contains(&Err(Errno::ACCESS)), "two creates: {both:?}");

        for kind in ["hard", "symbolic"] {
            fs::write(&full, "old")?;
            set_mode(&full, 0o666)?;
            File::open(&full)?.sync_all()?;
            let link = |at: &File, name: &str| match kind {
                "hard" => linkat(at, "full", at, name, AtFlags::empty()),
                _ => symlinkat("full", at, name),
            };
            let both = race(&plain, &format!("{kind}-{round}"), [&link, &create])?;
            let length = fs::read(&full)?.len();
            ensure!(
                matches!((both, length), ([Ok(()), Ok(())], 0) | ([Err(Errno::EXIST), Ok(())], 3)),
                "{kind} link and O_TRUNC: {both:?}, {length} bytes"
            );
        }

        race(&sticky, "own", [&|_, _| Ok(()), &create])?[1]?;
        let both = race(&sticky, &round.to_string(), [&create, &|at, name| renameat(at, "own", at, name)])?;
        ensure!(
            matches!(both, [Ok(()), Err(Errno::PERM)] | [Err(Errno::ACCESS), Ok(())]),
            "create and rename in a sticky directory: {both:?}"
        );
        replaced_entry(&sticky, round)?;
    }
    println!("two_mounts: races: racing creates and renames respect permissions, O_TRUNC and links");
    Ok(())
}

/// The directory's owner replaces a user's file while that user removes or renames it.
fn replaced_entry(sticky: &[File; 2], round: u32) -> Result<()> {
    let name = format!("replaced-{round}");
    let create = |at: &File, name: &str| openat(at, name, OFlags::CREATE, Mode::from(0o600)).map(drop);
    race(sticky, &name, [&|at, _| create(at, "new"), &create])?.into_iter().collect::<Outcome>()?;
    let remove = |at: &File, name: &str| match round % 2 {
        0 => unlinkat(at, name, AtFlags::empty()),
        _ => renameat(at, name, at, "moved"),
    };
    let both = race(sticky, &name, [&|at, name| renameat(at, "new", at, name), &remove])?;
    ensure!(matches!(both, [Ok(()), Ok(()) | Err(Errno::PERM)]), "replace and remove: {both:?}");
    unlinkat(&sticky[0], &name, AtFlags::empty())
        .context("a user removed another's file from a sticky directory")
}

type Call<'a> = &'a (dyn Fn(&File, &str) -> Outcome + Sync);

fn race(directories: &[File; 2], name: &str, calls: [Call<'_>; 2]) -> Result<[Outcome; 2]> {
    let start = Barrier::new(2);
    let run = |side: usize| {
        let id = FIRST_USER + side as u32;
        let switched = rustix::thread::set_thread_gid(Gid::from_raw(id))
            .and_then(|()| rustix::thread::set_thread_uid(Uid::from_raw(id)));
        start.wait();
        switched.and_then(|()| calls[side](&directories[side], name))
    };
    let [first, second] = std::thread::scope(|scope| {
        [0, 1].map(|side| scope.spawn(move || run(side))).map(|it| it.join().ok())
    });
    first.zip(second).map(Into::into).context("a caller panicked")
}
