//! Directories whose listings both mounts have cached. Each mount must see the other's changes immediately, including
//! extended attributes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};
use rustix::fs::{XattrFlags, removexattr, setxattr};

use crate::random::Random;
use crate::wait;

const CHANGES: u32 = 400;
const NAMES: usize = 12;
/// Names that stay in a long list, which takes several pages, and changes of others in it.
const LONG: usize = 5000;
const LONG_CHANGES: usize = 60;
const MARK: &str = "user.mark";

/// Whether each name has the mark.
type Marks = BTreeMap<String, bool>;

/// Changes one directory on either mount, and lists it on the other.
pub(super) fn listed(points: [&Path; 2], rounds: u32, seed: u64) -> Result<()> {
    let directories = points.map(|point| point.join("listed"));
    fs::create_dir(&directories[0])?;
    let (mut random, mut marks) = (Random::seeded(seed), Marks::new());
    let changes = crate::emulation::repetitions(CHANGES).saturating_mul(rounds.min(4));
    for number in 1..=changes {
        wait::check_interrupt()?;
        let changing = random.index(2);
        change(&directories[changing], &mut random, &mut marks)?;
        // Also check the mount that made the last change, since it keeps its cache.
        for side in [1 - changing, changing] {
            let found = list(&directories[side])?;
            ensure!(found == marks, "change {number}: mount {side} lists\n{found:?} instead of\n{marks:?}");
        }
    }
    println!("two_mounts: listings: {changes} changes, each in the next list of both mounts");
    Ok(())
}

/// Lists a long directory on one mount while the other creates and removes names. Each listing must show every
/// permanent name once, and all changes made before it began.
pub(super) fn long(points: [&Path; 2]) -> Result<()> {
    let directories = points.map(|point| point.join("long"));
    fs::create_dir(&directories[0])?;
    (0..LONG)
        .try_for_each(|number| File::create(directories[0].join(format!("stays-{number}"))).map(drop))?;
    let mut lists = 0;
    for number in 0..LONG_CHANGES {
        wait::check_interrupt()?;
        let (is_making, side) = (number % 2 == 0, number / 2 % 2);
        let (changing, listing) = (&directories[side], &directories[1 - side]);
        let is_over = AtomicBool::new(false);
        lists += std::thread::scope(|scope| {
            let lister = scope.spawn(|| {
                let mut lists = 0;
                while !is_over.load(Ordering::Acquire) {
                    check_long(listing, None)?;
                    lists += 1;
                }
                anyhow::Ok(lists)
            });
            let changed = (0..20).try_for_each(|name| {
                let path = changing.join(format!("changes-{name}"));
                if is_making { File::create(path).map(drop) } else { fs::remove_file(path) }
            });
            is_over.store(true, Ordering::Release);
            let lists = lister.join().map_err(|_| anyhow!("the lister panicked"))?;
            changed?;
            lists
        })?;
        let changed = if is_making { 20 } else { 0 };
        directories.iter().try_for_each(|directory| check_long(directory, Some(changed)))?;
    }
    println!("two_mounts: listings: {lists} lists of {LONG} names while others changed");
    Ok(())
}

/// Checks that each permanent name appears once and, if known, the number of others.
fn check_long(directory: &Path, others: Option<usize>) -> Result<()> {
    let mut names =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
    let listed = names.len();
    names.sort_unstable();
    names.dedup();
    let staying = names.iter().filter(|name| name.as_encoded_bytes().starts_with(b"stays-")).count();
    ensure!(names.len() == listed, "{} names twice in {}", listed - names.len(), directory.display());
    ensure!(staying == LONG, "{staying} of {LONG} names that stay are in {}", directory.display());
    let have = listed - staying;
    ensure!(others.is_none_or(|others| others == have), "{have} others in {}", directory.display());
    Ok(())
}

fn change(directory: &Path, random: &mut Random, marks: &mut Marks) -> Result<()> {
    let [name, other] = [0; 2].map(|_| format!("name-{}", random.index(NAMES)));
    let path = directory.join(&name);
    match marks.get(&name).copied() {
        None => {
            fs::write(&path, &name)?;
            marks.insert(name, false);
        }
        Some(_) if random.index(4) == 0 => {
            fs::remove_file(&path)?;
            marks.remove(&name);
        }
        Some(marked) if random.index(3) == 0 && name != other => {
            fs::rename(&path, directory.join(&other))?;
            marks.remove(&name);
            marks.insert(other, marked);
        }
        Some(true) => {
            removexattr(&path, MARK)?;
            marks.insert(name, false);
        }
        Some(false) => {
            setxattr(&path, MARK, b"x", XattrFlags::CREATE)?;
            marks.insert(name, true);
        }
    }
    Ok(())
}

/// Lists a directory with attributes, as `ls -l` would.
fn list(directory: &Path) -> Result<Marks> {
    let mut found = Marks::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        ensure!(entry.metadata()?.nlink() == 1, "{} has no name", entry.path().display());
        let marked = match rustix::fs::getxattr(entry.path(), MARK, &mut [0; 8]) {
            Ok(_) => true,
            Err(rustix::io::Errno::NODATA) => false,
            Err(error) => return Err(error.into()),
        };
        found.insert(entry.file_name().to_string_lossy().into_owned(), marked);
    }
    Ok(found)
}
