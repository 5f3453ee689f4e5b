//! What each operation needs in requests of the kernel and in round trips, which is the same on every machine: an operation that comes to need
//! more is noticed here.

use anyhow::Result;

use super::{Context, Outcome};
use crate::bench::counts;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    counts::run(&mut cluster, &context.scratch, counts::LITTLE)?;
    Ok(Outcome::Passed)
}
