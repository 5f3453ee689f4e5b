//! `mooseng events`: shows and follows the cluster's event log.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_types::TimeNs;
use serde::Serialize;

use crate::admin::{self, Event, EventPaths, Masters};
use crate::exit::Exit;
use crate::output;
use crate::{Target, units};

/// The pause between two requests of `--follow`.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);
const KINDS: [&str; 8] = ["leader", "master", "server", "disk", "region", "mirror", "session", "admin"];

/// Arguments of `events`.
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Show only events of these kinds
    #[arg(long, value_delimiter = ',', value_parser = KINDS, ignore_case = true)]
    kind: Vec<String>,
    /// Show only events about this master, chunkserver, client, class or setting
    #[arg(long, value_name = "NAME")]
    subject: Option<String>,
    /// Show only events of this last period, such as 2h
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    since: Option<Duration>,
    /// Show at most this many past events, the newest; 0 for all
    #[arg(long, short = 'n', default_value_t = 50, value_name = "COUNT", value_parser = units::count::<usize>)]
    limit: usize,
    /// Keep printing new events until interrupted
    #[arg(long, short)]
    follow: bool,
    /// Print JSON; with --follow, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    /// Whether there is no leader, so that the latest events may be missing.
    stale: bool,
    events: &'a [Event],
}

impl EventsArgs {
    /// Whether an event passes the filters at the masters' time `now_unix_s`.
    fn selects(&self, event: &Event, now_unix_s: u64) -> bool {
        let age_s = now_unix_s.saturating_sub(u64::try_from(event.time_ns / 1_000_000_000).unwrap_or(0));
        let is_named = |name: &String| *name == event.subject || *name == output::name(&event.subject);
        (self.kind.is_empty() || self.kind.iter().any(|kind| kind.eq_ignore_ascii_case(&event.kind)))
            && self.subject.as_ref().is_none_or(is_named)
            && self.since.is_none_or(|since| age_s <= since.as_secs())
    }
}

pub(crate) fn run(target: &Target, args: &EventsArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::cell_masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let mut masters = admin::with_discovered(masters, &status);
    let stale = status.leader().is_none();
    if stale {
        // Ask the master with the longest log first.
        let applied = |address: &String| {
            let own = status
                .masters
                .iter()
                .find(|master| master.address == *address && master.role != "unreachable");
            std::cmp::Reverse(own.map(|master| master.applied_index))
        };
        masters.addresses.sort_by_key(applied);
    }
    let (mut events, last) = read(&masters, 0, stale)?;
    events.retain(|event| args.selects(event, status.now_unix_s()));
    if args.limit > 0 {
        events.drain(..events.len().saturating_sub(args.limit));
    }
    if args.json && !args.follow {
        output::json(&Json { stale, events: &events })?;
    } else {
        // Only a leader finds paths.
        let timeout = if stale { Duration::ZERO } else { admin::LOOKUP_TIMEOUT };
        print(&masters, &events, args, timeout)?;
    }
    if args.follow {
        return follow(&masters, args, last);
    }
    if stale {
        let error = anyhow!("no leader, so the latest events may be missing: see mooseng health");
        return Err(Exit::NoLeader.error(error));
    }
    if events.is_empty() {
        output::note("no event matches");
    }
    Ok(Exit::Done.into())
}

/// Returns the events after the number `after`, or with 0 all that are kept, and the number from which to continue.
fn read(masters: &Masters, mut after: u64, allow_stale: bool) -> anyhow::Result<(Vec<Event>, u64)> {
    let mut events = Vec::new();
    loop {
        let page = admin::event_page(masters, after, allow_stale)?;
        if after > 0 && page.first > after + 1 {
            output::note(&format!(
                "{} events were displaced before they could be read",
                page.first - after - 1
            ));
        }
        // `page.first` and `page.last` bound the whole log. Another page is due if this one advanced, but not that far.
        let end = page.events.last().map(|event| event.number).filter(|end| *end > after);
        events.extend(page.events.into_iter().map(Event::from));
        match end {
            Some(end) if end < page.last => after = end,
            // `page.last` is below `after` if a forced recovery has shortened the log.
            _ => return Ok((events, page.last)),
        }
    }
}

/// Prints new events until the reader goes away. It waits through elections and outages.
fn follow(masters: &Masters, args: &EventsArgs, mut last: u64) -> anyhow::Result<ExitCode> {
    let clock = SystemClock::default();
    let mut is_waiting = false;
    while !output::is_closed() {
        clock.sleep(FOLLOW_EVERY);
        match read(masters, last, false) {
            Ok((mut events, end)) => {
                // At the time 0 every event has the age 0, so `--since` drops no new event.
                events.retain(|event| args.selects(event, 0));
                print(masters, &events, args, admin::LOOKUP_TIMEOUT)?;
                last = end;
                is_waiting = false;
            }
            Err(error) if Exit::of(&error) == Exit::NoLeader => {
                if !is_waiting {
                    is_waiting = true;
                    output::note("no leader; waiting for one");
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Exit::Done.into())
}

/// Prints events, and waits at most `timeout` for the paths in them. JSON has the messages as they are stored.
fn print(masters: &Masters, events: &[Event], args: &EventsArgs, timeout: Duration) -> anyhow::Result<()> {
    if args.json {
        return events.iter().try_for_each(output::json_line);
    }
    let paths = EventPaths::look_up(masters, events, timeout);
    for event in events {
        print_line(event, &paths);
    }
    Ok(())
}

fn print_line(event: &Event, paths: &EventPaths) {
    let time = output::time(TimeNs::from_raw(event.time_ns));
    let kind = output::name(&event.kind);
    let actor =
        if event.actor.is_empty() { String::new() } else { format!("  [by {}]", output::name(&event.actor)) };
    let message = output::printable(&paths.describe(event, output::name));
    output::line(&format!("{time}  {kind:<7}  {message}{actor}"));
}
