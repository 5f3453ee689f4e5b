//! Two mounts create files in one directory at once. Each kernel holds the directory's lock while its create waits for the other to forget.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

const FILES: usize = 2000;
/// A deadlock ends when a confirmation gives up waiting, after a second. Shorter stalls depend on the machine, and are printed.
const DEADLOCK: Duration = Duration::from_secs(1);

pub(super) fn storm(points: [&Path; 2]) -> Result<()> {
    let places = points.map(|point| point.join("storm"));
    fs::create_dir(&places[0])?;
    let create = |mount: usize| -> Result<Vec<Duration>> {
        let timed = |number: usize| {
            // So that this kernel has names to forget.
            places[mount].join(format!("{}-{}", 1 - mount, number + 1)).try_exists()?;
            let begun = Instant::now();
            File::create_new(places[mount].join(format!("{mount}-{number}")))?;
            Ok(begun.elapsed())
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
    // One of each mount may have met a disk that others keep busy.
    ensure!(times[times.len() - 3] < DEADLOCK, "creates have waited for each other");
    for place in &places {
        ensure!(fs::read_dir(place)?.count() == 2 * FILES, "{} lacks names", place.display());
    }
    Ok(())
}
