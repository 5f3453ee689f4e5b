//! Kills and freezes mounts that share files with others. All results must be linearizable, including everything synced
//! through the killed mounts.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::shared::Shared;
use super::{Context, Outcome};
use crate::extra_mount::{EXACT, ExtraMount};
use crate::{shell, wait};

const PLACE: &str = "shared";
/// The pause between two faults.
const CALM: Duration = Duration::from_millis(400);
/// The masters either wait for a frozen mount or give up on it; read leases expire after 2.5 s.
const FROZEN: [Duration; 2] = [Duration::from_millis(600), Duration::from_millis(3500)];
/// Fewer operations would prove nothing.
const OPERATIONS_MIN: u64 = 100;

/// Rounds of four faults each.
pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(2)
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("killed_mounts: seed {seed}");
    let cluster = context.cluster()?;
    let calm = ExtraMount::start(&cluster, "mount-calm", EXACT)?;
    let frozen = ExtraMount::start(&cluster, "mount-frozen", EXACT)?;
    let mut shared = Shared::new(seed);
    shared.join(calm.point(), PLACE)?;
    shared.join_mortal(frozen.point(), PLACE)?;
    let mut faults = 0;
    for round in 0..rounds(context) {
        for freeze in FROZEN {
            let name = format!("mount-killed-{round}-{}", freeze.as_millis());
            let killed = ExtraMount::start(&cluster, &name, EXACT)?;
            shared.join_mortal(killed.point(), PLACE)?;
            wait::let_run(CALM)?;
            killed.signal(Signal::KILL);
            wait::let_run(CALM)?;
            frozen.signal(Signal::STOP);
            wait::let_run(freeze)?;
            frozen.signal(Signal::CONT);
            wait::let_run(CALM)?;
            faults += 2;
        }
    }
    let operations = shared.stop().with_context(|| format!("seed {seed}\n{}", cluster.last_words()))?;
    ensure!(operations >= OPERATIONS_MIN, "only {operations} operations");
    // A mount that crashed on its own would have ended its thread just like a killed one.
    fs::metadata(frozen.point().join(PLACE)).context("on the mount that froze")?;
    println!("killed_mounts: {operations} operations and {faults} faults fit one order");
    shell::stdout(&mut cluster.mooseng(&["fsck"])).context("after all")?;
    Ok(Outcome::Passed)
}
