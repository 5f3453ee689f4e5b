//! Starts an installed daemon: through systemd where that runs and has the unit, else in the background.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use mooseng_protocol::principal::Role;
use serde::Serialize;

use super::Machine;
use super::files::{self, Owner};
use crate::output;

/// The user that the package creates for the daemons.
const SERVICE_USER: &str = "mooseng";
const RENEWAL_TIMER: &str = "mooseng-renew.timer";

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
    #[serde(skip)]
    child: Option<(Child, PathBuf)>,
}

/// Whether systemd manages this machine (`sd_booted(3)`).
pub(crate) fn has_systemd(machine: &Machine) -> bool {
    machine.is_system() && Path::new("/run/systemd/system").is_dir()
}

/// Returns the user as which the daemons run, if it is not the caller.
pub(super) fn service_user(machine: &Machine) -> Option<Owner> {
    if !machine.is_system() || !rustix::process::geteuid().is_root() {
        return None;
    }
    let id = |flag| run("id", &[flag, SERVICE_USER]).ok()?.parse().ok();
    Some(Owner { uid: id("-u")?, gid: id("-g")? })
}

/// Enables the timer that renews the client certificate, where systemd has it.
pub(super) fn enable_renewal(machine: &Machine) {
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
    pub(crate) fn start(machine: &Machine, role: Role) -> anyhow::Result<Self> {
        let unit = format!("mooseng-{role}.service");
        if !has_unit(machine, &unit) {
            return Self::spawn(machine, role);
        }
        let log = format!("journalctl -u {unit}");
        run("systemctl", &["enable", "--now", &unit]).with_context(|| format!("start {unit} (see {log})"))?;
        let (config, stop) = (output::json_path(&machine.config(role)), format!("systemctl stop {unit}"));
        Ok(Self { role: role.name(), unit: Some(unit), config, log, stop, child: None })
    }

    fn spawn(machine: &Machine, role: Role) -> anyhow::Result<Self> {
        let (config, log) = (machine.config(role), machine.log_dir().join(format!("{role}.log")));
        let pid_file = machine.run_dir().join(format!("{role}.pid"));
        let mut service = Self {
            role: role.name(),
            unit: None,
            config: output::json_path(&config),
            log: output::json_path(&log),
            stop: format!("kill $(cat {})", quoted(&output::json_path(&pid_file))),
            child: None,
        };
        if is_running(&pid_file, &config) {
            return Ok(service);
        }
        files::create_dir(&machine.log_dir(), 0o755, None)?;
        files::create_dir(&machine.run_dir(), 0o755, None)?;
        let file = File::options().create(true).append(true).mode(0o640).open(&log);
        let file = file.with_context(|| format!("open {}", service.log))?;
        let program = std::env::current_exe().context("locate the mooseng executable")?;
        let mut command = Command::new(&program);
        command.args(["daemon", role.name(), "--config"]).arg(&config);
        // Its own process group keeps Ctrl-C and the shell's hang-up from the daemon.
        command.process_group(0).current_dir("/").env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let user = service_user(machine);
        if let Some(Owner { uid, gid }) = user {
            command.uid(uid).gid(gid);
        }
        let as_user = user.map(|_| format!(" as the user {SERVICE_USER}")).unwrap_or_default();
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

/// Whether the process in the pid file uses this configuration. Its pid may have been reused.
fn is_running(pid_file: &Path, config: &Path) -> bool {
    let pid = fs::read_to_string(pid_file).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let command = pid.and_then(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok()).unwrap_or_default();
    command.split(|byte| *byte == 0).any(|word| word == config.as_os_str().as_encoded_bytes())
}

/// Quotes a word for a shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Runs a program that must succeed, and returns its output.
fn run(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let done = Command::new(program).args(args).output().with_context(|| format!("run {program}"))?;
    ensure!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned())
}
