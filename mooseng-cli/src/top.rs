//! `mooseng top`: a live view of the cluster in a terminal.

mod screen;

use std::io::IsTerminal as _;
use std::mem::ManuallyDrop;
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use rustix::event::{PollFd, PollFlags, Timespec};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use self::screen::Screen;
use crate::exit::Exit;
use crate::monitor::view::State;
use crate::monitor::{Monitor, Schedule};
use crate::{Target, admin, output, units};

/// How often the screen is redrawn, and signals are checked.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// How long the first rates may take beyond one interval. An idle client reports every few seconds.
const FIRST_RATES_MAX: Duration = Duration::from_secs(10);
const INTERVAL_MIN: Duration = Duration::from_millis(200);
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Time between samples, from 200ms to 1h
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    interval: Duration,
    /// Print one sample and exit; without --json, this is the default outside a terminal
    #[arg(long)]
    once: bool,
    /// Print JSON, one line per sample
    #[arg(long)]
    json: bool,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = units::period(text).map_err(|error| error.to_string())?;
    (INTERVAL_MIN..=INTERVAL_MAX)
        .contains(&interval)
        .then_some(interval)
        .ok_or_else(|| "give 200ms to 1h".into())
}

pub(crate) fn run(target: &Target, args: &TopArgs) -> anyhow::Result<ExitCode> {
    let monitor = Monitor::start(admin::masters(target)?, args.interval, Schedule::Always)?;
    let is_terminal = std::io::stdin().is_terminal()
        && std::io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
    if args.once || (!args.json && !is_terminal) {
        return once(&monitor, args);
    }
    if args.json {
        stream(&monitor, args.interval)?;
    } else {
        interact(&monitor)?;
    }
    Ok(Exit::Done.into())
}

fn once(monitor: &Monitor, args: &TopArgs) -> anyhow::Result<ExitCode> {
    monitor.await_rates(args.interval + FIRST_RATES_MAX)?;
    // No sample is later than `u64::MAX`, so the history stays empty.
    let (view, _) = monitor.view(u64::MAX);
    let exit =
        if matches!(view.state, State::NoLeader | State::Unreachable) { Exit::NoLeader } else { Exit::Done };
    if args.json {
        output::json_line(&view)?;
    } else {
        for line in &screen::text(view) {
            output::line(line);
        }
    }
    Ok(exit.into())
}

/// Prints samples until the reader closes the pipe.
fn stream(monitor: &Monitor, interval: Duration) -> anyhow::Result<()> {
    // A stream outlasts outages, and reports them as a state, so a failure of this wait is ignored.
    drop(monitor.await_rates(interval + FIRST_RATES_MAX));
    loop {
        let (view, _) = monitor.view(u64::MAX);
        output::json_line(&view)?;
        // With no event requested, this sleeps for the interval unless the pipe reports an error or a hang-up.
        if !wait(std::io::stdout(), PollFlags::empty(), interval)?.is_empty() {
            return Ok(());
        }
    }
}

/// Takes over the terminal, and restores it after a key, a signal, an error or a panic.
fn interact(monitor: &Monitor) -> anyhow::Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let terminal = ratatui::try_init().context("cannot control the terminal; use --once or --json");
    let shown = terminal.and_then(|terminal| {
        // If the terminal has gone, its destructor would print an error, and so panic. The cursor is restored by hand.
        let mut terminal = ManuallyDrop::new(terminal);
        let shown = show(&mut terminal, monitor, &stop);
        drop(terminal.show_cursor());
        shown
    });
    // This too fails only if the terminal has gone.
    drop(ratatui::try_restore());
    shown
}

fn show(terminal: &mut DefaultTerminal, monitor: &Monitor, stop: &AtomicBool) -> anyhow::Result<()> {
    let mut screen = Screen::interactive();
    while !stop.load(Ordering::Relaxed) {
        let (view, history) = monitor.view(0);
        terminal.draw(|frame| screen.draw(view, &history, frame.buffer_mut()))?;
        // Reading an event would loop for ever on a terminal that has hung up, so it is done only if there is input and
        // no error or hang-up.
        let input = wait(std::io::stdin(), PollFlags::IN, REDRAW_INTERVAL)?;
        let has_gone = !input.difference(PollFlags::IN).is_empty();
        if has_gone {
            break;
        }
        while !input.is_empty() && event::poll(Duration::from_millis(1))? {
            let Event::Key(key) = event::read()? else { continue };
            match (key.code, key.modifiers.contains(KeyModifiers::CONTROL)) {
                (KeyCode::Char('q') | KeyCode::Esc, _) | (KeyCode::Char('c'), true) => return Ok(()),
                (KeyCode::Char('l'), true) => terminal.clear()?,
                (code, _) => screen.press(code),
            }
        }
    }
    Ok(())
}

/// Waits for these events, an error, a hang-up or a signal. Returns the events that occurred.
fn wait(file: impl AsFd, events: PollFlags, limit: Duration) -> anyhow::Result<PollFlags> {
    let mut files = [PollFd::new(&file, events)];
    match rustix::event::poll(&mut files, Some(&Timespec::try_from(limit)?)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(files[0].revents()),
        Err(error) => Err(error.into()),
    }
}
