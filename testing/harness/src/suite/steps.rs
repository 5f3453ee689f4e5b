//! Runs the named steps of a suite on clusters of three regions. The steps are independent, so `--steps` can select any.

use anyhow::{Context as _, Result, anyhow, ensure};

use super::testbed::step;
use super::{Context, Outcome};
use crate::regions::{Proxied, RTT};

/// The flags of a cell that follows its sources closely.
pub(super) const EVERY_SECOND: [&str; 2] = ["--interval", "1s"];

/// The parameters of a step.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) seed: u64,
    pub(super) files: usize,
    pub(super) large_mib: usize,
    pub(super) rounds: u32,
}

/// A step that injects no fault, so that it can run beside others.
type Healthy = (&'static str, fn(&Proxied, Load) -> Result<()>);
type Faulty = (&'static str, fn(&mut Proxied, Load) -> Result<()>);
/// The steps on one cluster.
pub(super) type Steps = (&'static [Healthy], &'static [Faulty]);

pub(super) struct Plan {
    pub(super) suite: &'static str,
    pub(super) chunkservers: u32,
    /// These run at once.
    pub(super) clusters: &'static [Steps],
    pub(super) load: Load,
}

impl Plan {
    pub(super) fn run(&self, context: &Context) -> Result<Outcome> {
        let names = |steps: &Steps| steps.0.iter().map(|it| it.0).chain(steps.1.iter().map(|it| it.0));
        let names: Vec<_> = self.clusters.iter().flat_map(names).collect();
        ensure!(context.steps.iter().all(|it| names.contains(&it.as_str())), "the steps are {names:?}");
        println!("{}: seed {}", self.suite, self.load.seed);
        let results =
            in_parallel((0..).zip(self.clusters), |(number, steps)| self.run_cluster(context, number, steps));
        results.into_iter().collect::<Result<()>>()?;
        Ok(Outcome::Passed)
    }

    /// Runs the selected steps, also after one has failed, and then fsck.
    fn run_cluster(&self, context: &Context, number: u16, steps: &Steps) -> Result<()> {
        let is_selected = |name: &str| context.steps.is_empty() || context.steps.iter().any(|it| it == name);
        let healthy: Vec<_> = steps.0.iter().filter(|it| is_selected(it.0)).collect();
        let faulty: Vec<_> = steps.1.iter().filter(|it| is_selected(it.0)).collect();
        if healthy.is_empty() && faulty.is_empty() {
            return Ok(());
        }
        let (options, title) = (&context.options_for(number), |name| format!("{}: {name}", self.suite));
        let mut regions = Proxied::start_with_servers(options, RTT, self.chunkservers)?;
        let mut results =
            in_parallel(healthy, |(name, act)| step(options, &title(*name), || act(&regions, self.load)));
        for (name, act) in faulty {
            results.push(step(options, &title(*name), || act(&mut regions, self.load)));
        }
        results.push(step(options, &title("fsck"), || regions.cluster.admin_eventually(&["fsck"])));
        results.into_iter().collect::<Result<()>>().with_context(|| regions.cluster.log_tails())?;
        regions.stop()
    }
}

pub(super) fn in_parallel<T: Send>(
    items: impl IntoIterator<Item = T>,
    act: impl Fn(T) -> Result<()> + Sync,
) -> Vec<Result<()>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| act(item))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a step panicked"))?).collect()
    })
}
