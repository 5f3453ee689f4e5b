//! Runs simulations with the given seeds, or with fresh ones until stopped. It prints how to reproduce each failure and
//! continues.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy, Threads};
use mooseng_sim::{Bug, CountedEvent, Outcome, Scenario, Shape, run, run_in_detail};
use signal_hook::consts::{SIGINT, SIGTERM};

/// Interval between progress reports.
const MINUTE: Duration = Duration::from_secs(60);
/// Maximum delay in noticing a stop request.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs simulated clusters with faults and checks invariants. Exits with 1 on a violation.
#[derive(Debug, Parser)]
struct Arguments {
    /// Run only this seed, and print all its events
    #[arg(long)]
    seed: Option<u64>,
    /// Run these seeds: A..B
    #[arg(long, value_name = "A..B", conflicts_with = "seed")]
    seeds: Option<String>,
    /// Run for this long: 300s, 10m, 2h; by default until the seeds run out or a signal arrives
    #[arg(long = "for", value_name = "TIME", value_parser = parse_time)]
    limit: Option<Duration>,
    /// Concurrent simulations; one per processor by default
    #[arg(long)]
    jobs: Option<usize>,
    /// The cluster shape, such as "one", "three" or "erasure"; all in turn by default
    #[arg(long, value_parser = parse_shape)]
    world: Option<Shape>,
    /// Run this scripted scenario instead of random faults
    #[arg(long, value_parser = parse_scenario, conflicts_with = "world")]
    scenario: Option<Scenario>,
    /// Run histories of a shared directory instead of clusters; with --seed, a failing one is shrunk
    #[arg(long, conflicts_with_all = ["world", "scenario", "stats"])]
    shared: bool,
    /// Inject a bug to check that it is detected
    #[arg(long, alias = "plant", value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Stop at the first failure
    #[arg(long)]
    first: bool,
    /// Print only the first seed, failures and the summary
    #[arg(long)]
    quiet: bool,
    /// Count simulation events and print them at the end
    #[arg(long)]
    stats: bool,
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let (number, unit) = match text.find(|c: char| !c.is_ascii_digit()) {
        Some(at) => text.split_at(at),
        None => (text, "s"),
    };
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        other => return Err(format!("{other} is not a time unit; use s, m or h")),
    };
    let number: u64 =
        number.parse().map_err(|_| format!("{text} is not a duration such as 300s, 10m or 2h"))?;
    Ok(Duration::from_secs(number.saturating_mul(unit)))
}

fn parse_shape(text: &str) -> Result<Shape, String> {
    let text = if text == "parts" { Shape::Erasure.name() } else { text };
    let known = Shape::ALL.map(Shape::name);
    Shape::ALL.into_iter().find(|shape| shape.name() == text).ok_or_else(|| format!("one of {known:?}"))
}

fn parse_scenario(text: &str) -> Result<Scenario, String> {
    let known: Vec<_> = Scenario::all().map(Scenario::name).collect();
    Scenario::named(text).ok_or_else(|| format!("one of {known:?}"))
}

fn parse_bug(text: &str) -> Result<Bug, String> {
    let all = || Bug::ALL.into_iter().chain(Bug::OF_SHARED_DIRECTORIES);
    let known: Vec<_> = all().map(Bug::name).collect();
    all().find(|bug| bug.name() == text || bug.alias() == text).ok_or_else(|| format!("one of {known:?}"))
}

/// Totals of a run.
#[derive(Debug, Default)]
struct Totals {
    worlds: u64,
    failed: u64,
    simulated: Duration,
    completed: u64,
    /// Per event: its count, and the number of simulations in which it occurred.
    happened: [(u64, u64); CountedEvent::ALL.len()],
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { worlds, failed, simulated, completed, .. } = self;
        let hours = simulated.as_secs_f64() / 3600.0;
        write!(f, "{worlds} worlds, {failed} failed, {hours:.2} simulated hours, {completed} operations")
    }
}

impl Totals {
    fn print_counts(&self, out: &mut impl std::io::Write) -> std::io::Result<()> {
        for (what, (times, worlds)) in CountedEvent::ALL.iter().zip(&self.happened) {
            let percent = 100 * worlds / self.worlds.max(1);
            writeln!(out, "{:<32} {times:>7} times, in {worlds:>6} worlds, {percent:>3} %", what.name())?;
        }
        Ok(())
    }
}

/// The shared seed source of the simulation threads.
#[derive(Debug)]
struct Seeds {
    next: AtomicU64,
    end: u64,
    stop: AtomicBool,
    interrupted: Arc<AtomicBool>,
    limit: Duration,
    clock: SystemClock,
}

impl Seeds {
    fn next(&self) -> Option<u64> {
        let stopped = self.stop.load(Ordering::Relaxed) || self.interrupted.load(Ordering::Relaxed);
        if stopped || self.clock.monotonic() >= self.limit {
            return None;
        }
        Some(self.next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < self.end)
    }
}

type Ran = (u64, Shape, Outcome);

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if std::env::var_os("MOOSENG_LOG").is_some() {
        mooseng_env::daemon::start_logging(false);
    }
    let mut out = std::io::stdout();
    match explore(&arguments, &mut out) {
        Ok(totals) => {
            // A write error means that the output has no reader.
            drop(writeln!(out, "{totals}"));
            if arguments.stats {
                drop(totals.print_counts(&mut out));
            }
            if totals.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            drop(writeln!(std::io::stderr(), "explore: {error:#}"));
            ExitCode::from(2)
        }
    }
}

fn explore(arguments: &Arguments, out: &mut impl std::io::Write) -> anyhow::Result<Totals> {
    let (first, end) = range(arguments)?;
    if let Some(bug) = arguments.bug.filter(|it| Bug::OF_SHARED_DIRECTORIES.contains(it) != arguments.shared)
    {
        anyhow::bail!(
            "--bug {} works only {} --shared",
            bug.name(),
            if arguments.shared { "without" } else { "with" }
        );
    }
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // The first signal ends the run with a summary; a second exits immediately.
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&interrupted))?;
        signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
    }
    if arguments.seed.is_none() {
        // A panic in a core is reported as an invariant violation, with its seed.
        std::panic::set_hook(Box::new(|_| {}));
    }
    writeln!(out, "starting at seed {first}")?;
    out.flush()?;
    let limit = arguments.limit.unwrap_or(Duration::MAX);
    let (next, stop, clock) = (AtomicU64::new(first), AtomicBool::new(false), SystemClock::default());
    let seeds = Arc::new(Seeds { next, end, stop, interrupted, limit, clock });
    let jobs = arguments.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, Into::into));
    let shape = arguments.scenario.map(Scenario::shape).or(arguments.world);
    let shared = arguments.shared;
    // A history has no shape, so each seed runs once.
    let shape = shape.or(shared.then_some(Shape::ALL[0]));
    let shapes = shape.map_or_else(|| Shape::ALL.to_vec(), |shape| vec![shape]);
    let threads = Threads::default();
    let (sender, outcomes) = sync_channel(jobs.max(1) * 4);
    for job in 0..jobs.max(1) {
        let (seeds, sender, shapes) = (Arc::clone(&seeds), SyncSender::clone(&sender), shapes.clone());
        let (bug, scenario, detail) = (arguments.bug, arguments.scenario, arguments.seed.is_some());
        threads.spawn(&format!("world-{job}"), move || {
            let simulate = |seed, shape| match scenario {
                Some(scenario) => scenario.run(seed, bug, detail),
                None if shared => mooseng_sim::shared::run(seed, bug, detail).0,
                None if detail => run_in_detail(seed, shape, bug),
                None => run(seed, shape, bug),
            };
            while let Some(seed) = seeds.next() {
                let mut outcomes = shapes.iter().map(|shape| (seed, *shape, simulate(seed, *shape)));
                if outcomes.any(|outcome| sender.send(outcome).is_err()) {
                    return;
                }
            }
        })?;
    }
    drop(sender);
    let collected = collect(arguments, out, &seeds, &outcomes);
    seeds.stop.store(true, Ordering::Relaxed);
    // Dropping the receiver ends threads that still have an outcome to send.
    drop(outcomes);
    threads.join();
    collected
}

/// Returns the half-open range of seeds.
fn range(arguments: &Arguments) -> anyhow::Result<(u64, u64)> {
    match (arguments.seed, arguments.seeds.as_deref()) {
        (Some(seed), _) => Ok((seed, seed.saturating_add(1))),
        (None, Some(range)) => {
            let (from, to) = range.split_once("..").with_context(|| format!("--seeds: A..B, not {range}"))?;
            Ok((from.parse()?, to.parse()?))
        }
        // The shift keeps the seed short enough to type.
        (None, None) => Ok((SystemEntropy.next_u64() >> 24, u64::MAX)),
    }
}

fn collect(
    arguments: &Arguments,
    out: &mut impl std::io::Write,
    seeds: &Seeds,
    outcomes: &Receiver<Ran>,
) -> anyhow::Result<Totals> {
    let mut totals = Totals::default();
    let mut reported_at = Duration::ZERO;
    loop {
        match outcomes.recv_timeout(POLL_INTERVAL) {
            Ok((seed, shape, outcome)) => {
                totals.worlds += 1;
                totals.simulated += outcome.simulated;
                totals.completed += outcome.completed;
                for (what, (times, worlds)) in CountedEvent::ALL.iter().zip(&mut totals.happened) {
                    let here = outcome.counts.of(*what);
                    *times += here;
                    *worlds += u64::from(here > 0);
                }
                if arguments.seed.is_some() {
                    outcome.log.iter().try_for_each(|line| writeln!(out, "{line}"))?;
                    writeln!(out, "trace {:016x}, {} operations", outcome.trace, outcome.completed)?;
                }
                if !outcome.violations.is_empty() {
                    totals.failed += 1;
                    print_failure(out, seed, shape, arguments, &outcome)?;
                    if arguments.first {
                        return Ok(totals);
                    }
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(totals),
        }
        let now = seeds.clock.monotonic();
        if !arguments.quiet && now.saturating_sub(reported_at) >= MINUTE {
            reported_at = now;
            writeln!(out, "{:>6} s: {totals}", now.as_secs())?;
            out.flush()?;
        }
    }
}

fn print_failure(
    out: &mut impl std::io::Write,
    seed: u64,
    shape: Shape,
    arguments: &Arguments,
    outcome: &Outcome,
) -> anyhow::Result<()> {
    let world = match arguments.scenario {
        Some(scenario) => format!("--scenario {}", scenario.name()),
        None if arguments.shared => "--shared".to_owned(),
        None => format!("--world {}", shape.name()),
    };
    let bug = arguments.bug.map_or_else(String::new, |bug| format!(" --bug {}", bug.name()));
    writeln!(out, "FAILED: cargo run -p mooseng-sim --bin explore -- --seed {seed} {world}{bug}")?;
    for violation in &outcome.violations {
        // A history is long, but is needed to understand a single run.
        let length = if arguments.seed.is_some() { violation.len().min(u16::MAX.into()) } else { 600 };
        writeln!(out, "    {violation:.length$}")?;
    }
    out.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        assert_eq!(parse_time("300s").unwrap(), Duration::from_secs(300));
        assert_eq!(parse_time("300").unwrap(), Duration::from_secs(300));
        assert_eq!(parse_time("2h").unwrap(), Duration::from_secs(7200));
        assert!(parse_time("h").is_err());
        assert!(parse_time("3 days").is_err());
    }
}
