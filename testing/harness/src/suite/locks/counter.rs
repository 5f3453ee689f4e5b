//! Increments a counter from several mounts under each class of lock, without `fsync` or `close`.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use super::process::Process;

pub(super) fn run(mounts: &[&Path], times: usize) -> Result<()> {
    for class in ["flock", "posix", "ofd"] {
        let name = format!("counter-{class}");
        // Two of the processes share a mount.
        let places = mounts.iter().chain(&mounts[..1]);
        let mut agents = places.map(|mount| Process::with_file(mount, &name)).collect::<Result<Vec<_>>>()?;
        agents.iter_mut().try_for_each(|agent| agent.send(&format!("count f {class} {times}")))?;
        agents.iter_mut().try_for_each(|agent| agent.succeeds(&format!("count under {class} locks")))?;
        let expected = format!("{:016}", agents.len() * times);
        for agent in &mut agents {
            agent.run(&format!("wait f {class} shared 0 0"))?;
            agent.expect("read f", &format!("ok {expected}"))?;
        }
        ensure!(fs::read(mounts[0].join(&name))?.starts_with(expected.as_bytes()), "{name} has changed");
    }
    Ok(())
}
