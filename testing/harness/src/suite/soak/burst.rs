//! Checks that a mount returns to few threads and connections after a burst of parallel calls.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::cluster::Cluster;
use crate::suite::steps::in_parallel;
use crate::wait;

const CALLERS: usize = 32;
/// The threads of an idle mount with three masters, and a few that periodic work may start.
const THREADS_MAX: usize = 33;
/// Three control connections, one more to the leader, and the sockets for signals, control and metrics.
const SOCKETS_MAX: usize = 10;
/// Several times what idle write leases, connections and threads last.
const LIMIT: Duration = Duration::from_secs(90);

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let pid = crate::shell::serving(cluster.pid("mount")?);
    in_parallel(0..CALLERS, |caller| {
        let mut file = File::create(cluster.mount_point().join(format!("burst-{caller}")))?;
        file.write_all(&vec![1; 300_000])?;
        Ok(file.sync_all()?)
    })
    .into_iter()
    .collect::<Result<()>>()?;
    let count = || -> Result<(usize, usize)> {
        let targets =
            fs::read_dir(format!("/proc/{pid}/fd"))?.flatten().flat_map(|it| fs::read_link(it.path()));
        let sockets = targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count();
        Ok((fs::read_dir(format!("/proc/{pid}/task"))?.count(), sockets))
    };
    let busy = count()?;
    let mut idle = busy;
    let settled = wait::until(LIMIT, "the mount to end its threads and connections", || {
        idle = count()?;
        Ok(idle.0 <= THREADS_MAX && idle.1 <= SOCKETS_MAX)
    });
    let counts = format!("the mount's threads and sockets: {busy:?} after a burst, {idle:?} when idle");
    settled.with_context(|| counts.clone())?;
    println!("soak: {counts}");
    Ok(())
}
