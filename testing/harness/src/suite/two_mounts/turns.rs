//! One mount resizes an open file and the other reads it, in turns, while a bystander keeps changing its mode. Each
//! change is an invalidation, which makes the kernel discard a length that is on its way.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::random::Random;
use crate::suite::applications::repeating;
use crate::wait;

const TURNS: u32 = 150;
const PAUSE: Duration = Duration::from_millis(2);

pub(super) fn beside_mode_changes(points: [&Path; 2], rounds: u32, seed: u64) -> Result<()> {
    let writer = File::create_new(points[0].join("turns"))?;
    writer.sync_all()?;
    let reader = File::open(points[1].join("turns"))?;
    let change_mode = || {
        [0o600, 0o644].into_iter().try_for_each(|mode| {
            writer.set_permissions(Permissions::from_mode(mode))?;
            wait::sleep(PAUSE)
        })
    };
    let (mut random, mut content, mut buffer) = (Random::seeded(seed), Vec::new(), vec![0; 1 << 20]);
    repeating(change_mode, || {
        for turn in 0..rounds * TURNS {
            let before = content.len();
            if random.below(2) == 0 {
                content.resize(before + 1 + random.index(9000), turn as u8 | 1);
                writer.write_all_at(&content[before..], before as u64)?;
            } else {
                content.truncate(random.index(before + 1));
                writer.set_len(content.len() as u64)?;
            }
            writer.sync_data()?;
            // A read that ends below the kernel's length asks for no attributes.
            let length = content.len();
            let (start, count) = [(0, buffer.len()), (length.saturating_sub(50), 100)][random.index(2)];
            let read = reader.read_at(&mut buffer[..count], start as u64)?;
            ensure!(
                buffer[..read] == content[start..],
                "turn {turn}: wrong read of {read} bytes at {start}, after a change from {before} to {length}"
            );
        }
        Ok(())
    })
}
