//! Checks each operation's FUSE requests and round trips, which are machine-independent, against their limits.

use anyhow::Result;

use super::{Context, Outcome};
use crate::bench::counts;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    counts::run(&mut cluster, &context.scratch, counts::SMALL)?;
    Ok(Outcome::Passed)
}
