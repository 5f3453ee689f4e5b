//! Starts and stops an installed daemon: through systemd where that runs and has the unit, else in the background.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mooseng_env::{Clock as _, SystemClock, procfs};
use mooseng_protocol::principal::Role;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::GATEWAY;
use super::Machine;
use super::files::{self, Owner};
use crate::output;

/// The users that the package creates: for the S3 gateway, which must not read the cluster key, and for the other daemons.
const GATEWAY_USER: &str = "mooseng-s3";
const SERVICE_USER: &str = "mooseng";
const RENEWAL_TIMER: &str = "mooseng-renew.timer";
/// How long a daemon may take to stop; systemd's default.
const STOP_MAX: Duration = Duration::from_secs(90);

/// A daemon that was started, or found running.
#[derive(Debug, Serialize)]
pub(crate) struct Service {
    pub(crate) role: &'static str,
    /// Its systemd unit, if it has one.
    pub(crate) unit: Option<String>,
    pub(crate) config: String,
    /// The log file, or the command that shows the log.
    pub(crate) log: String,
    /// The command that stops it.
    pub(crate) stop: String,
    /// The process and its log file, if this command has started the daemon without systemd.
    #[serde(skip)]
    child: Option<(Child, PathBuf)>,
}

/// Whether systemd manages this machine (`sd_booted(3)`).
pub(crate) fn has_systemd(machine: &Machine) -> bool {
    machine.is_system() && Path::new("/run/systemd/system").is_dir()
}

/// Returns the user as which the daemons run, if it is not the caller.
pub(super) fn service_user(machine: &Machine) -> Option<Owner> {
    user(machine, SERVICE_USER)
}

/// The same for the S3 gateway.
pub(super) fn gateway_user(machine: &Machine) -> Option<Owner> {
    user(machine, GATEWAY_USER).or_else(|| service_user(machine))
}

fn user(machine: &Machine, name: &str) -> Option<Owner> {
    if !machine.is_system() || !rustix::process::geteuid().is_root() {
        return None;
    }
    let id = |flag| run("id", &[flag, name]).ok()?.parse().ok();
    Some(Owner { uid: id("-u")?, gid: id("-g")? })
}

/// Enables the timer that renews the client certificate and remembers the masters, where systemd has it.
pub(crate) fn enable_renewal(machine: &Machine) {
    if has_unit(machine, RENEWAL_TIMER)
        && let Err(error) = run("systemctl", &["enable", "--now", RENEWAL_TIMER])
    {
        output::note(&format!(
            "cannot enable {RENEWAL_TIMER}, which renews the client certificate: {error:#}"
        ));
    }
}

fn has_unit(machine: &Machine, unit: &str) -> bool {
    let state = || run("systemctl", &["show", "--property=LoadState", "--value", unit]);
    has_systemd(machine) && state().is_ok_and(|state| state == "loaded")
}

impl Service {
    /// Starts the daemon unless it runs.
    pub(crate) fn start(machine: &Machine, role: &'static str) -> anyhow::Result<Self> {
        let unit = format!("mooseng-{role}.service");
        if !has_unit(machine, &unit) {
            return Self::spawn(machine, role);
        }
        let log = format!("journalctl -u {unit}");
        run("systemctl", &["enable", "--now", &unit]).with_context(|| format!("start {unit} (see {log})"))?;
        let config = output::json_path(&machine.daemon_config(role));
        let stop = format!("systemctl stop {unit}");
        Ok(Self { role, unit: Some(unit), config, log, stop, child: None })
    }

    /// Stops the daemon if it runs, and waits for its end.
    pub(crate) fn stop(machine: &Machine, role: &'static str) -> anyhow::Result<()> {
        let unit = format!("mooseng-{role}.service");
        if has_unit(machine, &unit) {
            return run("systemctl", &["stop", &unit]).map(drop);
        }
        let config = machine.daemon_config(role);
        let clock = SystemClock::default();
        let started = started(&machine.run_dir().join(format!("{role}.pid")), &config);
        let pids =
            fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        for pid in pids
            .filter_map(Pid::from_raw)
            .filter(|pid| is_daemon(*pid, role, &config) || started == Some(*pid))
        {
            kill_process(pid, Signal::TERM).with_context(|| format!("stop the {role}"))?;
            while !has_exited(pid) {
                ensure!(
                    clock.monotonic() < STOP_MAX,
                    "the {role}, process {pid}, does not stop: see its log"
                );
                clock.sleep(Duration::from_millis(20));
            }
        }
        Ok(())
    }

    /// Stops the daemon, or for a client the timer, and keeps it from starting at boot.
    pub(crate) fn disable(machine: &Machine, role: &'static str) -> anyhow::Result<()> {
        let unit = if role == Role::Client.name() {
            RENEWAL_TIMER.into()
        } else {
            format!("mooseng-{role}.service")
        };
        if has_unit(machine, &unit) {
            run("systemctl", &["disable", "--now", &unit]).map(drop)
        } else {
            Self::stop(machine, role)
        }
    }

    fn spawn(machine: &Machine, role: &'static str) -> anyhow::Result<Self> {
        let config = machine.daemon_config(role);
        let log = machine.log_dir().join(format!("{role}.log"));
        let pid_file = machine.run_dir().join(format!("{role}.pid"));
        let mut service = Self {
            role,
            unit: None,
            config: output::json_path(&config),
            log: output::json_path(&log),
            stop: format!("kill $(cat {})", output::shell_word(&pid_file)),
            child: None,
        };
        if started(&pid_file, &config).is_some() {
            return Ok(service);
        }
        files::create_dir(&machine.log_dir(), 0o755, None)?;
        files::create_dir(&machine.run_dir(), 0o755, None)?;
        let file = File::options().create(true).append(true).mode(0o640).open(&log);
        let file = file.with_context(|| format!("open {}", service.log))?;
        let program = std::env::current_exe().context("locate the mooseng executable")?;
        let mut command = Command::new(&program);
        command.args(["daemon", role, "--config"]).arg(&config);
        // Its own process group keeps Ctrl-C and the shell's hang-up from the daemon.
        command.process_group(0).current_dir("/").env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let user = if role == GATEWAY { gateway_user(machine) } else { service_user(machine) };
        if let Some(Owner { uid, gid }) = user {
            command.uid(uid).gid(gid);
        }
        let as_user = user.map(|user| format!(" as the user {}", user.uid)).unwrap_or_default();
        let child = command.spawn().with_context(|| format!("start {}{as_user}", output::path(&program)))?;
        fs::write(&pid_file, format!("{}\n", child.id()))
            .with_context(|| format!("write {}", output::path(&pid_file)))?;
        service.child = Some((child, log));
        Ok(service)
    }

    /// Fails if the daemon has exited, with the reason that it gave.
    pub(crate) fn ensure_alive(&mut self) -> anyhow::Result<()> {
        let role = self.role;
        if let Some(unit) = &self.unit {
            let has_failed = run("systemctl", &["is-failed", "--quiet", unit]).is_ok();
            ensure!(!has_failed, "the {role} has exited: see {}", self.log);
        } else if let Some((child, log)) = &mut self.child
            && child.try_wait()?.is_some()
        {
            let text = fs::read(log).unwrap_or_default();
            bail!(
                "the {role} has exited: {}",
                String::from_utf8_lossy(&text).lines().next_back().unwrap_or("")
            );
        }
        Ok(())
    }
}

/// Returns the process in the pid file, if it uses this configuration. Its pid may have been reused.
fn started(pid_file: &Path, config: &Path) -> Option<Pid> {
    let pid = fs::read_to_string(pid_file).ok()?.trim().parse::<u32>().ok()?;
    let uses_config = procfs::arguments(pid).iter().any(|word| word == config.as_os_str());
    if !uses_config {
        return None;
    }
    Pid::from_raw(pid.try_into().ok()?)
}

/// Whether a process is the daemon with this configuration. This finds one that was started by hand, and so has no pid
/// file. A daemon in a container has another file at the same path, so the files are compared by device and inode.
fn is_daemon(pid: Pid, role: &'static str, config: &Path) -> bool {
    let arguments = procfs::arguments(pid.as_raw_pid().cast_unsigned());
    let words: Vec<&str> = arguments.iter().map(|word| word.to_str().unwrap_or_default()).collect();
    let path = match words[..] {
        [_, "daemon", name, "--config", path] if name == role => path,
        [program, "--config", path] if program.ends_with(&format!("mooseng-{role}")) => path,
        _ => return false,
    };
    let identity = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let base = if path.starts_with('/') { "root" } else { "cwd" };
    identity(config)
        .is_some_and(|own| identity(Path::new(&format!("/proc/{pid}/{base}/{path}"))) == Some(own))
}

/// Whether a process has released its files. Its parent may not have reaped it.
fn has_exited(pid: Pid) -> bool {
    let process = pid.as_raw_pid().cast_unsigned();
    // The state is `Z` (zombie) once the main thread has ended, but other threads may still hold the files.
    procfs::state(process).is_none_or(|state| state == 'Z' && procfs::threads(process).count() <= 1)
}

/// Runs a program that must succeed, and returns its output.
fn run(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let done = Command::new(program).args(args).output().with_context(|| format!("run {program}"))?;
    ensure!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned())
}
