//! Two mounts create files in one directory concurrently. Each kernel holds the directory's lock while its create waits
//! for the other's invalidation.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::cluster::Cluster;
use crate::stall::Timeout;

const FILES: usize = 2000;
/// New directories in which files are awaited, and the programs that create one in each.
const PLACES: usize = 100;
const CREATORS: usize = 6;
/// A deadlock ends when an acknowledgement times out, after a second. Shorter stalls depend on the machine and are only
/// printed.
const DEADLOCK: Duration = Duration::from_secs(1);
/// One create per mount may be slowed by a busy machine.
const SLOW_MAX: usize = 2;

pub(super) fn storm(cluster: &Cluster, points: [&Path; 2]) -> Result<()> {
    let directories = points.map(|point| point.join("storm"));
    fs::create_dir(&directories[0])?;
    let timeouts = || Timeout::Invalidation.logged(cluster.data()).map(|lines| lines.len());
    let earlier = timeouts()?;
    let create = |mount: usize| -> Result<Vec<Duration>> {
        let timed = |number: usize| {
            // Gives this kernel entries to invalidate.
            directories[mount].join(format!("{}-{}", 1 - mount, number + 1)).try_exists()?;
            let started = Instant::now();
            File::create_new(directories[mount].join(format!("{mount}-{number}")))?;
            let took = started.elapsed();
            // After each slow create, since thousands of deadlocks would take an hour.
            if took >= DEADLOCK || number == FILES - 1 {
                let count = timeouts()? - earlier;
                ensure!(count <= SLOW_MAX, "{count} deadlocks ended only by a timeout");
            }
            Ok(took)
        };
        (0..FILES).map(timed).collect()
    };
    let mut times = std::thread::scope(|scope| {
        let other = scope.spawn(|| create(1));
        anyhow::Ok([create(0)?, other.join().map_err(|_| anyhow!("a thread panicked"))??].concat())
    })?;
    times.sort_unstable();
    let [median, p99, longest] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
    println!(
        "two_mounts: storm: {} creates, median {median:.1?}, p99 {p99:.1?}, longest {longest:.1?}",
        times.len()
    );
    ensure!(
        times[times.len() - 1 - SLOW_MAX] < crate::stall::limit(DEADLOCK),
        "creates have waited for each other"
    );
    for directory in &directories {
        ensure!(fs::read_dir(directory)?.count() == 2 * FILES, "{} lacks names", directory.display());
    }
    Ok(())
}

/// Both mounts look up files in a new directory before creating them. Each file must be visible through the other mount
/// as soon as it is closed.
pub(super) fn negative_entries(points: [&Path; 2]) -> Result<()> {
    for number in 0..PLACES {
        let directories = points.map(|point| point.join(format!("awaited-{number}")));
        fs::create_dir(&directories[0])?;
        let paths =
            |creator: usize| [0, 1].map(|side| directories[(creator + side) % 2].join(creator.to_string()));
        for path in (0..CREATORS).flat_map(paths) {
            ensure!(!path.try_exists()?, "{} is there too soon", path.display());
        }
        std::thread::scope(|scope| {
            let creators: [_; CREATORS] = std::array::from_fn(|creator| {
                let [here, there] = paths(creator);
                scope.spawn(move || {
                    File::create_new(here)?;
                    ensure!(there.try_exists()?, "{} is not found after it was closed", there.display());
                    Ok(())
                })
            });
            creators.into_iter().try_for_each(|it| it.join().map_err(|_| anyhow!("a thread panicked"))?)
        })?;
    }
    println!("two_mounts: negative entries: {} files, found by the next lookup", PLACES * CREATORS);
    Ok(())
}
