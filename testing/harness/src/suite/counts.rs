//! Checks each operation's FUSE requests, round trips, log records and syncs against their limits.

use anyhow::Result;

use super::{Context, Outcome};
use crate::bench::counts;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    counts::run(&context.root, &mut cluster, &context.scratch, counts::SMALL)?;
    Ok(Outcome::Passed)
}
