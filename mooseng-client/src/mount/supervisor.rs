//! The supervisor: the process that a user starts. It keeps the FUSE device and the ledger open, and runs one worker after
//! another. It talks to no server, and reads requests only to fail them when the mount has ended.
//!
//! A *worker* is the process that serves the mount. The *ledger* is shared memory in which it records what its
//! successor must know.

pub(super) mod worker;

use std::ffi::OsString;
use std::io::{self, Read as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mooseng_env::{Clock as _, SystemClock, daemon};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use signal_hook::consts::{SIGCHLD, SIGINT, SIGTERM, SIGUSR2};

use self::worker::{Program, Worker};
use super::channel::{Kind, Message};
use super::setup::Setup;
use super::{background, memory, stop};
use crate::fuse::succession::fail_requests_while;

/// How often the workers are checked, usually and while one is about to end.
const IDLE_TICK: Duration = Duration::from_millis(200);
const BUSY_TICK: Duration = Duration::from_millis(5);
/// How long the installed program may take to prepare. It gives up on the masters after less.
const PREPARE_MAX: Duration = Duration::from_secs(30);
/// How long it may then take to serve, while programs wait.
const TAKE_OVER_MAX: Duration = Duration::from_secs(10);
/// How long the last workers may take to exit, if the supervisor has no connection whose requests it could fail.
const EXIT_MAX: Duration = Duration::from_secs(5);
/// A program is given up after this many crashes in a row, each within [`STABLE_AFTER`] of its start.
const CRASHES_MAX: u32 = 10;
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Each such crash after the first adds this much to the pause before the next start.
const BACKOFF: Duration = Duration::from_millis(50);

/// The progress of an upgrade.
enum Upgrade {
    None,
    /// The installed program checks that it could serve, until this time at most.
    Preparing(Worker, Duration),
    /// It waits for the worker to save everything and end.
    Prepared(Worker, Program),
    /// It is the worker, and must serve by this time.
    TakingOver(Duration),
}

struct Supervisor {
    arguments: Vec<OsString>,
    detach: bool,
    /// The path from which this process was started.
    installed: PathBuf,
    /// What the worker runs, and what ran before the last upgrade.
    program: Program,
    previous: Option<Program>,
    worker: Worker,
    /// When the worker was started.
    started: Duration,
    /// How many workers came before it.
    generation: u32,
    /// The crashes in a row of the present program.
    crashes: u32,
    upgrade: Upgrade,
    /// Workers that have yet to be waited for.
    ended: Vec<Worker>,
    /// The encoded `Setup` for later workers. Empty until the first has mounted the file system.
    setup: Vec<u8>,
    /// The FUSE device, followed by the files of the ledger if there is one.
    files: Vec<OwnedFd>,
    is_serving: bool,
    /// When the worker had saved everything for its successor.
    handed_over: Option<Duration>,
    is_stopping: bool,
    clock: SystemClock,
}

/// Runs workers with these arguments until the mount has ended, and returns the exit code of the last.
pub(super) fn run(arguments: Vec<OsString>, detach: bool) -> Result<ExitCode> {
    memory::protect_process();
    let stops = watch(&[SIGTERM, SIGINT])?;
    let upgrades = watch(&[SIGUSR2])?;
    // If the caller has left this signal ignored, the kernel discards the workers' exit statuses. Any handler prevents
    // that, so nothing reads this flag.
    signal_hook::flag::register(SIGCHLD, Arc::default())?;
    let program = Program::own().context("find this program")?;
    let worker = Worker::spawn(&program.path(), &arguments).context("start the serving process")?;
    worker.channel.send_text(Kind::Mount, "");
    let mut supervisor = Supervisor {
        arguments,
        detach,
        installed: installed_program()?,
        program,
        previous: None,
        worker,
        started: Duration::ZERO,
        generation: 0,
        crashes: 0,
        upgrade: Upgrade::None,
        ended: Vec::new(),
        setup: Vec::new(),
        files: Vec::new(),
        is_stopping: false,
        is_serving: false,
        handed_over: None,
        clock: SystemClock::default(),
    };
    loop {
        supervisor.wait([&stops, &upgrades]);
        // A worker's last messages precede its end. Checking for the end first ensures that all of them are handled
        // below.
        let has_ended = supervisor.worker.has_ended();
        while let Some((message, files)) = supervisor.worker.receive() {
            supervisor.handle(message, files);
        }
        if has_arrived(&stops) {
            supervisor.stop();
        }
        if has_arrived(&upgrades) {
            supervisor.begin_upgrade();
        }
        if has_ended && supervisor.is_over() {
            return supervisor.finish();
        }
        if has_ended {
            supervisor.replace_worker().inspect_err(|_| supervisor.await_exits())?;
        }
        supervisor.follow_upgrade();
    }
}

fn installed_program() -> io::Result<PathBuf> {
    let executable = std::env::current_exe()?;
    // The name as given may be a symbolic link that an upgrade redirects.
    let named = std::env::args_os().next().map(PathBuf::from).filter(|path| path.is_absolute());
    Ok(named.filter(|path| path.canonicalize().is_ok_and(|path| path == executable)).unwrap_or(executable))
}

/// Returns a socket that these signals make readable.
fn watch(signals: &[i32]) -> io::Result<UnixStream> {
    let (reader, writer) = UnixStream::pair()?;
    for signal in signals {
        signal_hook::low_level::pipe::register(*signal, writer.try_clone()?)?;
    }
    reader.set_nonblocking(true).map(|()| reader)
}

/// Consumes the signals that a socket of `watch` has received. Returns whether there were any.
fn has_arrived(mut signals: &UnixStream) -> bool {
    signals.read(&mut [0; 64]).is_ok()
}

impl Supervisor {
    fn wait(&mut self, signals: [&UnixStream; 2]) {
        self.ended.retain_mut(|worker| worker.status().is_none());
        let channel = (!self.worker.is_silent).then(|| self.worker.channel.as_fd());
        let is_busy = channel.is_none() || !matches!(self.upgrade, Upgrade::None);
        let sources = signals.map(AsFd::as_fd).into_iter().chain(channel);
        let mut sources: Vec<_> =
            sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)).collect();
        let tick = Timespec::try_from(if is_busy { BUSY_TICK } else { IDLE_TICK }).unwrap_or_default();
        // The caller checks every source anyway.
        poll(&mut sources, Some(&tick)).ok();
        // A successor that waits for the masters does not read the device yet, so it would not notice an unmount.
        if !self.is_serving && self.is_unmounted() {
            self.worker.signal(Signal::TERM);
        }
    }

    fn has_ledger(&self) -> bool {
        self.files.len() > 1
    }

    fn is_unmounted(&self) -> bool {
        // A poll for no events reports only errors, and the device has one once the file system is unmounted.
        let has_error = |device| {
            poll(&mut [PollFd::new(device, PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
        };
        self.files.first().is_some_and(has_error)
    }

    fn handle(&mut self, message: Message, files: Vec<OwnedFd>) {
        match message.kind() {
            Kind::Mounted => self.mounted(message.setup, files),
            Kind::Upgrade => self.begin_upgrade(),
            Kind::Refused if matches!(self.upgrade, Upgrade::Prepared(..)) => {
                self.refuse_upgrade(&message.text)
            }
            Kind::Serving => {
                self.is_serving = true;
                self.upgrade = Upgrade::None;
                if self.is_stopping {
                    self.worker.signal(Signal::TERM);
                }
            }
            Kind::HandedOver => self.handed_over = Some(self.clock.monotonic()),
            Kind::Stopping => {
                daemon::notify("STOPPING=1");
                self.is_stopping = true;
            }
            _ => {}
        }
    }

    fn mounted(&mut self, setup: Vec<u8>, files: Vec<OwnedFd>) {
        daemon::start_logging(
            Setup::read(&setup)
                .and_then(|setup| setup.options())
                .is_ok_and(|options| options.config.json_logs),
        );
        let mut files = files.into_iter();
        // A mount that waits for its cluster sends this message again when it has reached it, but must detach
        // only once.
        let must_detach = std::mem::take(&mut self.detach);
        let detached = if must_detach { background::detach() } else { Ok(()) };
        // The first descriptor is the log, and the others are those of `self.files`.
        let redirected = files.next().map_or(Ok(()), |log| background::redirect_log(&log.into()));
        if let Err(error) = redirected.and(detached) {
            tracing::error!(%error, "failed to go to the background; unmounting");
            self.stop();
        }
        self.setup = setup;
        self.files = files.collect();
        daemon::notify("READY=1");
    }

    fn stop(&mut self) {
        self.is_stopping = true;
        // Only a worker that serves can save the kernel's dirty pages and end the session. One that is taking over
        // therefore gets the signal later, when it reports that it serves.
        if !matches!(self.upgrade, Upgrade::TakingOver(_)) {
            self.worker.signal(Signal::TERM);
        }
    }

    /// Sends a new worker the setup and its descriptors.
    fn brief(&self, worker: &Worker, kind: Kind, text: &str) {
        let setup = self.setup.clone();
        let generation = self.generation;
        let predecessor = self.worker.id();
        let message = Message { setup, generation, predecessor, ..Message::new(kind, text) };
        worker.channel.send(&message, &self.files.iter().map(AsFd::as_fd).collect::<Vec<_>>());
    }

    fn begin_upgrade(&mut self) {
        if !matches!(self.upgrade, Upgrade::None) {
            return;
        }
        if !self.is_serving || self.is_stopping {
            return self.refuse_upgrade("the mount is starting or stopping");
        }
        if !self.has_ledger() {
            return self.refuse_upgrade("the mount has no ledger; its log says why");
        }
        tracing::info!(program = %self.installed.display(), "upgrading");
        match Worker::spawn(&self.installed, &self.arguments) {
            Ok(candidate) => {
                self.brief(&candidate, Kind::Prepare, "");
                self.upgrade = Upgrade::Preparing(candidate, self.clock.monotonic() + PREPARE_MAX);
            }
            Err(error) => self.refuse_upgrade(&format!("start {}: {error}", self.installed.display())),
        }
    }

    fn follow_upgrade(&mut self) {
        let now = self.clock.monotonic();
        let installed = self.installed.display();
        if let Some(since) = self.handed_over {
            return self.worker.kill_if_stopped(now.saturating_sub(since));
        }
        let (candidate, deadline) = match &mut self.upgrade {
            Upgrade::Preparing(candidate, deadline) => (candidate, *deadline),
            Upgrade::TakingOver(deadline) if now >= *deadline => return self.worker.signal(Signal::KILL),
            _ => return,
        };
        let reason = match (candidate.status(), candidate.receive()) {
            (_, Some((message, _))) if message.kind() == Kind::Refused => message.text,
            (Some(status), _) => format!("{installed} has ended ({status}); see the mount's log"),
            (_, Some((message, mut files))) if message.kind() == Kind::Prepared && !files.is_empty() => {
                return self.hand_over(Program(files.remove(0)));
            }
            _ if now >= deadline => format!("{installed} did not get ready in time; see the mount's log"),
            _ => return,
        };
        self.refuse_upgrade(&reason);
    }

    fn hand_over(&mut self, program: Program) {
        if let Upgrade::Preparing(candidate, _) = std::mem::replace(&mut self.upgrade, Upgrade::None) {
            self.upgrade = Upgrade::Prepared(candidate, program);
            self.worker.channel.send_text(Kind::HandOver, "");
        }
    }

    fn refuse_upgrade(&mut self, reason: &str) {
        tracing::error!(reason, "not upgrading; the mount goes on as it was");
        self.cancel_upgrade();
        self.worker.channel.send_text(Kind::Refused, reason);
    }

    fn cancel_upgrade(&mut self) {
        if let Upgrade::Preparing(mut candidate, _) | Upgrade::Prepared(mut candidate, _) =
            std::mem::replace(&mut self.upgrade, Upgrade::None)
        {
            candidate.signal(Signal::KILL);
            self.ended.push(candidate);
        }
    }

    /// Whether the mount ends with the worker: no successor can continue without a ledger or after an unmount, and none
    /// is wanted after a stop. If the worker has handed over already, its successor carries out the stop.
    fn is_over(&self) -> bool {
        !self.has_ledger() || self.is_unmounted() || self.is_stopping && self.handed_over.is_none()
    }

    fn replace_worker(&mut self) -> Result<()> {
        let (successor, outcome) = match std::mem::replace(&mut self.upgrade, Upgrade::None) {
            Upgrade::Prepared(candidate, program) if self.handed_over.is_some() => {
                self.previous = Some(std::mem::replace(&mut self.program, program));
                self.upgrade = Upgrade::TakingOver(self.clock.monotonic() + TAKE_OVER_MAX);
                self.crashes = 0;
                (candidate, "")
            }
            Upgrade::TakingOver(_) => {
                self.roll_back()?;
                (
                    self.restart()?,
                    "the installed program failed to take over, so the previous one serves; see the mount's log",
                )
            }
            upgrade => {
                self.upgrade = upgrade;
                self.cancel_upgrade();
                let status = self.worker.status().map(tracing::field::display);
                tracing::error!(status, "the serving process has died; starting another");
                (
                    self.restart()?,
                    "the serving process died, and was restarted with its old program; try again",
                )
            }
        };
        self.generation += 1;
        self.brief(&successor, Kind::TakeOver, outcome);
        self.ended.push(std::mem::replace(&mut self.worker, successor));
        self.started = self.clock.monotonic();
        self.is_serving = false;
        self.handed_over = None;
        Ok(())
    }

    /// Counts a crash, and starts a worker.
    fn restart(&mut self) -> Result<Worker> {
        if self.is_serving && self.clock.monotonic() >= self.started + STABLE_AFTER {
            self.crashes = 0;
        }
        loop {
            if self.crashes >= CRASHES_MAX {
                self.roll_back()?;
            }
            self.clock.sleep(BACKOFF * self.crashes);
            self.crashes += 1;
            match Worker::spawn(&self.program.path(), &self.arguments) {
                Ok(worker) => return Ok(worker),
                Err(error) => tracing::error!(%error, "failed to start a serving process"),
            }
        }
    }

    fn roll_back(&mut self) -> Result<()> {
        self.program =
            self.previous.take().context("the serving process keeps dying; unmount, and mount again")?;
        self.crashes = 0;
        tracing::error!("the upgraded program does not work; going back to the previous one");
        Ok(())
    }

    /// Lets the dead workers exit. One of their threads may wait in the kernel for a program, which waits for a reply.
    /// That would keep the connection open forever, so this fails the requests until the workers are gone.
    fn await_exits(&mut self) {
        self.cancel_upgrade();
        let mut is_any_left =
            || self.ended.iter_mut().chain([&mut self.worker]).any(|worker| worker.status().is_none());
        if let (Some(device), Ok(setup)) = (self.files.first().map(AsFd::as_fd), Setup::read(&self.setup)) {
            // Both fail if the file system is unmounted.
            setup.protocol.requeue(device).and_then(|()| fail_requests_while(device, &mut is_any_left)).ok();
        }
        let deadline = self.clock.monotonic() + EXIT_MAX;
        while is_any_left() && self.clock.monotonic() < deadline {
            self.clock.sleep(BUSY_TICK);
        }
    }

    fn finish(mut self) -> Result<ExitCode> {
        self.await_exits();
        let status = self.worker.status();
        if let Some(code) = status.and_then(|status| status.code()) {
            return Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)));
        }
        if let Ok(setup) = Setup::read(&self.setup)
            && self.is_stopping
            && !self.is_unmounted()
        {
            // Unmounting may wait for the kernel's write-back, which only a closed device ends.
            self.files.clear();
            stop::detach(&setup.place());
        } else if self.setup.is_empty()
            && let Some(signal @ (SIGTERM | SIGINT)) = status.and_then(|status| status.signal())
        {
            // The signal has ended the worker before it mounted anything, so it ends this process in the same way.
            signal_hook::low_level::emulate_default_handler(signal)?;
        }
        bail!("the serving process has died; data that it had not synced may be lost")
    }
}
