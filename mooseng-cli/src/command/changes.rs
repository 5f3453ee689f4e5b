//! `mooseng changes`: shows and follows the changes to names and permissions, with their authors.
//!
//! Each cell has its own history, which a *feed* reads page by page. A *gap* is a notice that changes may be missing.

mod change;
mod feed;
mod scope;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};

use self::change::{Action, Change, Printer};
use self::feed::Feed;
use self::scope::Scope;
use crate::accounts::{self, Accounts as _};
use crate::exit::Exit;
use crate::{Target, output, units};

/// The pause between two requests of `--follow`.
const FOLLOW_EVERY: Duration = Duration::from_millis(250);
/// How often `--follow` looks for new cells.
const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// The pages that `--follow` takes from a cell before it turns to the next.
const PAGES_PER_TURN: usize = 64;

/// Arguments of `changes`.
#[derive(Debug, Args)]
pub(crate) struct ChangesArgs {
    /// Show only changes at, below and above this path, on a mount or from the file system root; it may be gone
    path: Option<PathBuf>,
    /// Show only these kinds of change
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    action: Vec<Action>,
    /// Show only changes by this user, given by name or number
    #[arg(long)]
    user: Option<String>,
    /// Show only changes by clients whose name contains this text
    #[arg(long, value_name = "TEXT")]
    client: Option<String>,
    /// Show only changes of this last period, such as 2h
    #[arg(long, value_name = "TIME", value_parser = units::period)]
    since: Option<Duration>,
    /// Show at most this many past changes, the newest; 0 for all
    #[arg(long, short = 'n', default_value_t = 50, value_name = "COUNT", value_parser = units::count::<usize>)]
    limit: usize,
    /// Keep printing new changes until interrupted
    #[arg(long, short)]
    follow: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// What the options select.
struct Filter<'a> {
    args: &'a ChangesArgs,
    uid: Option<u32>,
}

impl<'a> Filter<'a> {
    fn new(args: &'a ChangesArgs) -> anyhow::Result<Self> {
        let find = |user: &str| {
            let by_name = || accounts::System::default().user(user).map(|(uid, _)| uid);
            let uid = user.parse().ok().or_else(by_name);
            uid.ok_or_else(|| {
                Exit::Usage.error(anyhow!("--user: this machine has no user {user}: give the number"))
            })
        };
        Ok(Self { args, uid: args.user.as_deref().map(find).transpose()? })
    }

    fn selects(&self, change: &Change) -> bool {
        let is_client = |text: &String| change.author.client.as_ref().is_some_and(|name| name.contains(text));
        (self.args.action.is_empty() || self.args.action.iter().any(|action| action.covers(change.action)))
            && self.uid.is_none_or(|uid| change.author.uid == Some(uid))
            && self.args.client.as_ref().is_none_or(is_client)
    }
}

pub(crate) fn run(target: &Target, args: &ChangesArgs) -> anyhow::Result<ExitCode> {
    let filter = Filter::new(args)?;
    let mut printer = Printer::new(args.json);
    let age_ns = args.since.map_or(i64::MAX, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX));
    let since_ns = SystemClock::default().wall().raw().saturating_sub(age_ns).max(0);
    let scope = Scope::new(target, args.path.as_deref())?;
    let mut feeds = scope.feeds(since_ns)?;
    let mut listing = Listing::default();
    let mut failure: Option<anyhow::Error> = None;
    for feed in &mut feeds {
        match listing.read(feed, &filter, &printer) {
            // `follow` waits for the cell's leader, and then continues with this feed.
            Err(error) if args.follow && Exit::of(&error) == Exit::NoLeader => {}
            Err(error) => {
                // The last error becomes the command's result, so only the earlier ones are printed here.
                if let Some(earlier) = &failure {
                    output::error(earlier);
                }
                failure = Some(error);
            }
            Ok(()) => {}
        }
    }
    if feeds.len() > 1 {
        listing.past.sort_by_key(|change| change.time_ns);
    }
    listing.print(args.limit, &mut printer)?;
    if let Some(error) = failure {
        return Err(error);
    }
    if args.follow {
        follow((&scope, since_ns), feeds, &filter, &mut printer)?;
    } else if listing.found == 0 {
        output::note("no change matches");
    }
    Ok(Exit::Done.into())
}

/// The selected changes up to the start of the command.
#[derive(Default)]
struct Listing {
    /// The newest ones of each cell.
    past: Vec<Change>,
    /// The number of selected changes, including those that the limit has dropped.
    found: usize,
    /// With `--follow`, the changes in the pages that reach beyond the start of the command. Some of them are new, so
    /// the limit must not drop any.
    overlap: Vec<Change>,
}

impl Listing {
    /// Adds a feed's changes up to the current end of its history. After an error, those read so far are kept.
    fn read(&mut self, feed: &mut Feed, filter: &Filter<'_>, printer: &Printer) -> anyhow::Result<()> {
        if feed.is_unreachable {
            return printer.gap(&feed.gap(SystemClock::default().wall().raw()));
        }
        let end = feed.end_index()?;
        let limit = filter.args.limit;
        let mut newest = VecDeque::new();
        let result = loop {
            let page = match feed.next_page() {
                Ok(page) => page,
                Err(error) => break Err(error),
            };
            if let Some(gap) = &page.gap {
                printer.gap(gap)?;
            }
            let selected = page.changes.into_iter().filter(|change| filter.selects(change));
            if filter.args.follow && page.next_index > end {
                self.overlap.extend(selected);
            } else {
                for change in selected {
                    self.found += 1;
                    newest.push_back(change);
                }
                // A limit of 0 keeps all.
                if limit > 0 {
                    newest.drain(..newest.len().saturating_sub(limit));
                }
            }
            if !page.has_more || page.next_index >= end {
                break Ok(());
            }
        };
        self.past.extend(newest);
        result
    }

    fn print(&self, limit: usize, printer: &mut Printer) -> anyhow::Result<()> {
        let shown = if limit > 0 { limit.min(self.past.len()) } else { self.past.len() };
        if self.found > shown {
            output::note(&format!("{} earlier changes are not shown: use -n 0", self.found - shown));
        }
        self.past[self.past.len() - shown..]
            .iter()
            .chain(&self.overlap)
            .try_for_each(|change| printer.change(change))
    }
}

/// Prints new changes until the reader goes away. It waits through elections and outages, and takes up new cells.
fn follow(
    (scope, since_ns): (&Scope<'_>, i64),
    mut feeds: Vec<Feed>,
    filter: &Filter<'_>,
    printer: &mut Printer,
) -> anyhow::Result<()> {
    let clock = SystemClock::default();
    let mut refreshed = clock.monotonic();
    let mut was_waiting = false;
    while !output::is_closed() {
        let mut has_more = false;
        let mut is_waiting = false;
        for feed in feeds.iter_mut().filter(|feed| !feed.is_unreachable) {
            match print_new(feed, filter, printer) {
                Ok(more) => has_more |= more,
                Err(error) if Exit::of(&error) == Exit::NoLeader => {
                    is_waiting = true;
                    if !was_waiting {
                        output::note(&format!("waiting: {error:#}"));
                    }
                }
                // An error is fatal only if the cell is still among the current feeds. Otherwise it has been removed.
                // `continue_from` serves here only to recognize the cell; the feeds that it changes are discarded.
                Err(error) if scope.feeds(since_ns)?.iter_mut().any(|known| known.continue_from(feed)) => {
                    return Err(error);
                }
                Err(_) => feed.is_unreachable = true,
            }
        }
        was_waiting = is_waiting;
        if clock.monotonic() >= refreshed + REFRESH_EVERY {
            if let Ok(current) = scope.feeds(since_ns) {
                renew(&mut feeds, current);
            }
            refreshed = clock.monotonic();
        }
        if !has_more {
            clock.sleep(FOLLOW_EVERY);
        }
    }
    Ok(())
}

/// Replaces the feeds by the current ones. Each keeps its position, also while it is not among them.
fn renew(feeds: &mut Vec<Feed>, mut current: Vec<Feed>) {
    for earlier in feeds.drain(..) {
        if !current.iter_mut().any(|feed| feed.continue_from(&earlier)) {
            current.push(earlier.unreachable());
        }
    }
    *feeds = current;
}

/// Prints one turn of a cell's changes. Returns whether more follow.
fn print_new(feed: &mut Feed, filter: &Filter<'_>, printer: &mut Printer) -> anyhow::Result<bool> {
    for _ in 0..PAGES_PER_TURN {
        let page = feed.next_page()?;
        if let Some(gap) = &page.gap {
            printer.gap(gap)?;
        }
        for change in page.changes.iter().filter(|change| filter.selects(change)) {
            printer.change(change)?;
        }
        if !page.has_more {
            return Ok(false);
        }
    }
    Ok(true)
}
