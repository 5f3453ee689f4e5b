//! Kills and freezes mounts that share files with others. All results must be linearizable, including everything synced
//! through the killed mounts. The suite runs without kernel leases, and again with them and their documented lag.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::shared::{KernelLeases, Shared};
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

/// The pause between two faults.
const FAULT_INTERVAL: Duration = Duration::from_millis(400);
/// The masters either wait for a frozen mount or give up on it; read leases expire after 2.5 s.
const FROZEN: [Duration; 2] = [Duration::from_millis(600), Duration::from_millis(3500)];
/// Fewer operations would prove nothing.
const OPERATIONS_MIN: usize = 100;

/// Rounds of four faults each.
pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(context.scale(1, 2))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("killed_mounts: seed {seed}");
    let cluster = context.cluster()?;
    for leases in [KernelLeases::Off, KernelLeases::On] {
        let result = inject_faults(&cluster, leases, rounds(context), seed);
        result.with_context(|| format!("kernel leases {leases:?}, seed {seed}\n{}", cluster.log_tails()))?;
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"])).context("final fsck")?;
    Ok(Outcome::Passed)
}

fn inject_faults(cluster: &Cluster, leases: KernelLeases, rounds: u32, seed: u64) -> Result<()> {
    let mount =
        |name: &str| ExtraMount::start(cluster, &format!("mount-{name}-{leases:?}"), leases.settings());
    let (stable, frozen) = (mount("calm")?, mount("frozen")?);
    let directory = format!("shared-{leases:?}");
    let mut shared = Shared::new(seed);
    shared.join(stable.point(), &directory, leases)?;
    shared.join_killable(frozen.point(), &directory, leases)?;
    let mut faults = 0;
    for round in 0..rounds {
        for freeze in FROZEN {
            let killed = mount(&format!("killed-{round}-{}", freeze.as_millis()))?;
            shared.join_killable(killed.point(), &directory, leases)?;
            wait::sleep(FAULT_INTERVAL)?;
            killed.signal(Signal::KILL);
            wait::sleep(FAULT_INTERVAL)?;
            let freeze_start = shared.now();
            frozen.signal(Signal::STOP);
            wait::sleep(freeze)?;
            frozen.signal(Signal::CONT);
            shared.record_freeze(frozen.point(), freeze_start);
            wait::sleep(FAULT_INTERVAL)?;
            faults += 2;
        }
    }
    shared.wait_for_operations(OPERATIONS_MIN)?;
    let operations = shared.stop()?;
    // A mount that crashed on its own would have ended its thread just like a killed one.
    fs::metadata(frozen.point().join(&directory)).context("on the mount that froze")?;
    println!(
        "killed_mounts: kernel leases {leases:?}: {operations} operations with {faults} faults are linearizable"
    );
    Ok(())
}
