//! A machine of its own for a test: a root for the installed files, and a working directory.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use mooseng_env::reserved_port::ReservedPort;
use rustix::process::{Pid, Signal, kill_process};

pub(crate) struct Host {
    dir: tempfile::TempDir,
    port: ReservedPort,
}

impl Host {
    pub(crate) fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), port: ReservedPort::new().unwrap() }
    }

    /// Returns the only master of a new cluster.
    pub(crate) fn master() -> Self {
        let host = Self::new();
        let address = host.address();
        let (_, port) = address.rsplit_once(':').unwrap();
        host.run(&format!("mooseng cluster init --role master --address 127.0.0.1 --port {port}"));
        host
    }

    /// Returns a machine that has joined this master's cluster as a client.
    pub(crate) fn join_client(&self) -> Self {
        let client = Self::new();
        let token = self.run("mooseng cluster token --role client");
        client.run(&format!("mooseng join {} --role client", token.trim()));
        client
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the address of a port that no other test uses.
    pub(crate) fn address(&self) -> String {
        self.port.address()
    }

    /// Runs a line in a shell that has `mooseng`.
    pub(crate) fn shell(&self, line: &str) -> Output {
        let mut command = Command::new("/bin/sh");
        command.env_clear().stdin(Stdio::null()).current_dir(self.dir.path());
        command.env("MOOSENG_ROOT", self.dir.path()).env("HOME", self.dir.path());
        command.env("MOOSENG_METRICS_LISTEN", "");
        command.env("PROGRAM", env!("CARGO_BIN_EXE_mooseng"));
        command.arg("-c").arg(format!("mooseng() {{ \"$PROGRAM\" \"$@\"; }}; {line}")).output().unwrap()
    }

    /// Runs a line that must succeed, and returns its output.
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.shell(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a line that must fail, and returns its message.
    pub(crate) fn fail(&self, line: &str) -> String {
        let output = self.shell(line);
        assert!(!output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let pid = fs::read_to_string(self.path("run/mooseng/master.pid")).unwrap_or_default();
        if let Some(pid) = pid.trim().parse().ok().and_then(Pid::from_raw) {
            kill_process(pid, Signal::KILL).ok();
        }
    }
}
