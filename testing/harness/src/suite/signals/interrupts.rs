//! Calls that wait for stopped servers end on a fatal signal, otherwise complete after the outage, and block no other files.
//!
//! The limits only detect hangs; an outage lasts until the checks are done. The client's unit tests have the
//! exact times.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;

use super::{HANG, Outage};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::suite::syscall::{Mapping, spawn_with_own_descriptors};
use crate::{shell, wait};

const READERS: usize = 200;
const FILE_BYTES: usize = 256 << 10;
/// Longer than an interrupt's grace period and than the timeout of read-ahead.
const STALL: Duration = Duration::from_secs(2);
/// Ends by `SIGTERM` or `SIGKILL` while `SIGUSR1` is pending, and then closes a file with dirty data.
const HANDLES_SIGNAL: &str = "trap : USR1; exec 3<> \"$0\"; printf x >&3; read line <&3";
/// A signal without a handler wakes a thread if the main thread blocks it, as it does during `posix_spawn(3)`.
const IGNORED_SIGNAL: &str = "
import os, signal, sys, threading
made = []
thread = threading.Thread(target=lambda: made.append(os.mkdir(sys.argv[1])))
thread.start()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
while thread.is_alive():
    os.kill(os.getpid(), signal.SIGCHLD)
    thread.join(0.1)
sys.exit(not made)
";

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    // Lets a signal interrupt threads of this process.
    signal_hook::flag::register(libc::SIGUSR1, Arc::new(AtomicBool::new(false)))?;
    with_a_chunkserver_stopped(cluster)?;
    with_the_masters_stopped(cluster)
}

/// A program that is killed when this is dropped.
struct Program(Child, String);

impl Program {
    fn start(command: &mut Command) -> Result<Self> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        Ok(Self(child, shell::describe(command)))
    }

    fn wait(&mut self, limit: Duration) -> Result<bool> {
        wait::until(limit, &format!("{} to end", self.1), || Ok(self.0.try_wait()?.is_some())).with_context(
            || {
                let stack = fs::read_to_string(format!("/proc/{}/stack", self.0.id()));
                format!("its kernel stack: {}", stack.unwrap_or_else(|error| error.to_string()))
            },
        )?;
        Ok(self.0.wait()?.success())
    }

    fn has_opened(&self, path: &Path) -> bool {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.0.id())).into_iter().flatten().flatten();
        descriptors.filter_map(|it| fs::read_link(it.path()).ok()).any(|target| target == path)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.0.kill().ok();
        // A program that cannot be killed exits when the outage ends.
        self.0.try_wait().ok();
    }
}

fn shell_in(directory: &Path, script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("D=$0; exec {script}")]).arg(directory);
    command
}

/// Starts the commands, checks that they wait, and kills them.
fn are_killable(commands: impl IntoIterator<Item = Command>) -> Result<()> {
    let mut programs =
        commands.into_iter().map(|mut it| Program::start(&mut it)).collect::<Result<Vec<_>>>()?;
    wait::sleep(STALL)?;
    for program in &mut programs {
        ensure!(program.0.try_wait()?.is_none(), "{} did not wait for the servers", program.1);
        program.0.kill()?;
    }
    programs.iter_mut().try_for_each(|program| program.wait(HANG).map(drop))
}

/// Writes files with one copy each, and sorts them into `dead` and `healthy` by chunkserver. Returns that of `dead`.
fn write_files(cluster: &Cluster, content: &[u8]) -> Result<String> {
    let top = cluster.mount_point().join("interrupts");
    fs::create_dir(&top)?;
    shell::stdout(&mut cluster.mooseng(&["class", "create", "one", "--keep", "1"]))?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "one"]).arg(&top))?;
    ["dead", "healthy"].iter().try_for_each(|name| fs::create_dir(top.join(name)))?;
    let (server, mut counts) = ("chunkserver-1", [0, 0]);
    let wanted = READERS + 8;
    // Consecutive packed files share a server, so one round may yield only one kind.
    for _ in 0..40 {
        let paths: Vec<_> = (0..100).map(|number| top.join(format!("new-{number}"))).collect();
        paths.iter().try_for_each(|path| fs::write(path, content))?;
        shell::stdout(cluster.mooseng(&["sync"]).arg(&top))?;
        let info = shell::stdout(cluster.mooseng(&["file", "info", "--json"]).args(&paths))?;
        let files = serde_json::Deserializer::from_str(&info).into_iter::<serde_json::Value>();
        for (path, file) in paths.iter().zip(files) {
            let is_dead = file?["chunks"][0]["copies"][0]["name"] == server;
            let count = &mut counts[usize::from(is_dead)];
            fs::rename(path, top.join(if is_dead { "dead" } else { "healthy" }).join(count.to_string()))?;
            *count += 1;
        }
        if counts[0] >= 20 && counts[1] >= wanted {
            break;
        }
    }
    ensure!(counts[0] >= 20 && counts[1] >= wanted, "healthy and dead files: {counts:?}");
    Ok(server.to_owned())
}

fn with_a_chunkserver_stopped(cluster: &Cluster) -> Result<()> {
    let content = Random::seeded(1).bytes(FILE_BYTES);
    let server = write_files(cluster, &content)?;
    let expected = cluster.data().with_extension("expected");
    fs::write(&expected, &content)?;
    let mount = ExtraMount::start(cluster, "interrupts", "local_reads = false")?;
    let intr = ExtraMount::start(cluster, "interrupts-intr", "local_reads = false\nintr = true")?;
    let apart = ExtraMount::start_in_pid_namespace(cluster, "interrupts-apart", "local_reads = false")?;
    let top = mount.point().join("interrupts");
    let dead = |number: usize| top.join("dead").join(number.to_string());
    let outage = Outage::begin(cluster, &server);

    let start_reader = |number| {
        Program::start(Command::new("cmp").arg(format!("-n{FILE_BYTES}")).arg(dead(number)).arg(&expected))
    };
    let mut readers = (0..READERS).map(start_reader).collect::<Result<Vec<_>>>()?;
    // `O_CREAT` locks the directory once the lookups in it have ended, and no signal ends the wait for that lock.
    for (number, reader) in readers.iter().enumerate() {
        wait::until(
            HANG,
            &format!("{} to open its file", reader.1),
            || Ok(reader.has_opened(&dead(number))),
        )?;
    }
    let script = |script: &str, number| shell_in(&dead(READERS + number), script);
    are_killable([
        script("cat \"$D\"", 0),
        script("dd if=\"$D\" iflag=direct bs=128k", 1),
        script("dd if=/dev/zero of=\"$D\" bs=64k count=1 conv=notrunc,fsync", 2),
    ])?;
    let mut healthy = Command::new("sh");
    let script = "for n in $(seq 0 19); do cmp \"$0/$n\" \"$1\" || exit; done; echo x > \"$0/new\" && sync \"$0/new\" && ls -l \"$0\"";
    healthy.args(["-c", script]).arg(top.join("healthy")).arg(&expected);
    ensure!(Program::start(&mut healthy)?.wait(HANG)?, "healthy files failed beside waiting calls");

    pages_stay_current(&cluster.mount_point().join("interrupts"), &top)?;

    fatal_signal_follows_handled_one(&dead(READERS + 5), Signal::TERM)?;
    fatal_signal_follows_handled_one(&dead(READERS + 6), Signal::KILL)?;
    let on = |mount: &ExtraMount, number| mount.point().join(format!("interrupts/dead/{}", READERS + number));
    let start_read = |path| Signalled::start(move || File::open::<PathBuf>(path)?.read(&mut [0]).map(drop));
    let read = start_read(on(&intr, 3))?.interrupt()?;
    ensure!(read.as_ref().is_err_and(is_interrupted), "with intr, a signalled read ended with {read:?}");
    // An error would be SIGBUS, and end this process.
    let path = on(&intr, 4);
    let faulting = Signalled::start(move || {
        let file = File::options().read(true).write(true).open(path)?;
        Mapping::shared(&file, 0, FILE_BYTES)?.store(0, b"x");
        Ok(())
    })?;
    let path = dead(READERS + 7);
    let syncing = Signalled::start(move || {
        let file = File::options().write(true).open(path)?;
        file.write_at(b"x", 0)?;
        // The standard library would retry after `EINTR`.
        Ok(rustix::fs::fdatasync(&file)?)
    })?;
    let mut waiting = vec![faulting, syncing, start_read(on(&mount, 3))?];
    waiting.extend(apart.as_ref().map(|mount| start_read(on(mount, 3))).transpose()?);
    outlast_signals(&waiting, 2 * STALL)?;

    drop(outage);
    waiting.into_iter().try_for_each(Signalled::succeeds)?;
    for reader in &mut readers {
        ensure!(reader.wait(HANG)?, "{} failed after the outage", reader.1);
    }
    println!("signals: {READERS} waiting readers block no other file, and complete after the outage");
    [mount, intr].into_iter().chain(apart).try_for_each(ExtraMount::stop)
}

/// The kernel sends no interrupt for the second signal.
fn fatal_signal_follows_handled_one(file: &Path, fatal: Signal) -> Result<()> {
    let mut program = Program::start(Command::new("sh").args(["-c", HANDLES_SIGNAL]).arg(file))?;
    wait::until(HANG, "a shell to open its file", || Ok(program.has_opened(file)))?;
    for signal in [Signal::USR1, fatal] {
        wait::sleep(STALL / 2)?;
        ensure!(program.0.try_wait()?.is_none(), "{} ended before {signal:?}", program.1);
        shell::signal(program.0.id(), signal);
    }
    program.wait(HANG).map(drop)
}

/// Sends the threads handled signals for `time`.
fn outlast_signals(threads: &[Signalled], time: Duration) -> Result<()> {
    (0..20).try_for_each(|_| {
        threads.iter().for_each(Signalled::signal);
        wait::sleep(time / 20)
    })
}

/// A change of `dead/0`, whose reader waits, does not hold up the invalidation of another open file.
fn pages_stay_current(writer: &Path, reader: &Path) -> Result<()> {
    fs::write(writer.join("healthy/cached"), b"old")?;
    let (cached, mut content) = (File::open(reader.join("healthy/cached"))?, [0; 3]);
    cached.read_exact_at(&mut content, 0)?;
    // Growing it needs no chunkserver.
    File::options().write(true).open(writer.join("dead/0"))?.set_len(1 << 30)?;
    File::options().write(true).open(writer.join("healthy/cached"))?.write_all_at(b"new", 0)?;
    wait::until(HANG, "an open file to show another mount's write", || {
        cached.read_exact_at(&mut content, 0)?;
        Ok(&content == b"new")
    })
}

fn with_the_masters_stopped(cluster: &Cluster) -> Result<()> {
    let mount = ExtraMount::start(cluster, "interrupts-masters", "")?;
    let intr = ExtraMount::start(cluster, "interrupts-masters-intr", "intr = true")?;
    let (top, log) = (mount.point().join("interrupts"), intr.point().join("records"));
    fs::write(cluster.mount_point().join("records"), b"first ")?;
    let ((opened, has_opened), (append, may_append)) = (sync_channel(1), sync_channel(1));
    let appender = Signalled::start(move || {
        let mut file = File::options().append(true).open(log)?;
        opened.send(()).ok();
        may_append.recv().ok();
        // Retries after EINTR, as most runtimes do.
        file.write_all(b"second")
    })?;
    has_opened.recv_timeout(HANG)?;
    let (locked, path) = (File::open(top.join("healthy/0"))?, top.join("healthy/1"));
    let mut try_lock = Command::new("flock");
    try_lock.args(["-n", "2"]).stderr(File::open(top.join("healthy/2"))?);
    let outage = Outage::begin(cluster, "master");
    append.send(())?;
    let waiting = [
        appender,
        Signalled::start(move || Ok(rustix::fs::statfs(path).map(drop)?))?,
        Signalled::spawn(
            move || Ok(flock(&locked, FlockOperation::NonBlockingLockShared)?),
            std::thread::spawn,
        )?,
    ];
    outlast_signals(&waiting, STALL)?;
    let mut python = Command::new("python3");
    python.args(["-c", IGNORED_SIGNAL]).arg(intr.point().join("interrupts/y"));
    let unaffected = shell::has_program("python3").then(|| Program::start(&mut python)).transpose()?;
    let scripts = ["ls \"$D\"", "df \"$D\"", "mkdir \"$D/x\"", "cat \"$D/dead/0\""];
    are_killable(scripts.map(|script| shell_in(&top, script)).into_iter().chain([try_lock]))?;
    drop(outage);
    waiting.into_iter().try_for_each(Signalled::succeeds)?;
    match unaffected {
        Some(mut it) => ensure!(it.wait(HANG)?, "a signal without an effect has interrupted a call"),
        None => crate::skip::note("signals: the ignored signal needs python3"),
    }
    let records = fs::read_to_string(cluster.mount_point().join("records"))?;
    ensure!(records == "first second", "after an interrupted append the file has {records:?}");
    println!("signals: calls that wait for the masters can be killed, and a retried append happens once");
    intr.stop()?;
    mount.stop()
}

fn is_interrupted(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::Interrupted
}

/// A thread that can be sent a handled signal.
struct Signalled {
    thread: u32,
    outcome: std::sync::mpsc::Receiver<std::io::Result<()>>,
}

impl Signalled {
    fn start(work: impl FnOnce() -> std::io::Result<()> + Send + 'static) -> Result<Self> {
        Self::spawn(work, spawn_with_own_descriptors)
    }

    fn spawn<T>(
        work: impl FnOnce() -> std::io::Result<()> + Send + 'static,
        spawn: impl FnOnce(Box<dyn FnOnce() + Send>) -> T,
    ) -> Result<Self> {
        let ((started, has_started), (done, outcome)) = (sync_channel(1), sync_channel(1));
        spawn(Box::new(move || {
            started.send(rustix::thread::gettid().as_raw_pid().unsigned_abs()).ok();
            done.send(work()).ok();
        }));
        Ok(Self { thread: has_started.recv()?, outcome })
    }

    /// `kill(2)` prefers the thread whose id it is given.
    fn signal(&self) {
        shell::signal(self.thread, Signal::USR1);
    }

    /// Signals the thread until its work ends.
    fn interrupt(self) -> Result<std::io::Result<()>> {
        let mut outcome = None;
        wait::until(HANG, "a signal to end a call", || {
            self.signal();
            outcome = self.outcome.try_recv().ok();
            Ok(outcome.is_some())
        })?;
        outcome.context("no outcome")
    }

    fn succeeds(self) -> Result<()> {
        let outcome = self.outcome.recv_timeout(HANG).context("a call did not complete after the outage")?;
        outcome.context("a call with handled signals")
    }
}
