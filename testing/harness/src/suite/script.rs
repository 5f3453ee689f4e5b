//! A program that uses the client library: `mooseng-script`, which makes the calls that it is sent.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Context;
use crate::cargo;
use crate::cluster::Cluster;

const PROGRAM: &str = "mooseng-script";

/// A call's value and data, or its errno.
type Reply<T> = Result<(T, Vec<u8>), Errno>;

/// Returns the program from beside the tested binary, or else builds it.
pub(super) fn program(context: &Context) -> Result<PathBuf> {
    let beside = context.binary.with_file_name(PROGRAM);
    if beside.exists() { Ok(beside) } else { cargo::build_debug(&context.root, PROGRAM) }
}

/// The running program, which is killed when this is dropped.
pub(super) struct Script(RefCell<(Child, BufReader<ChildStdout>)>);

impl Script {
    /// Connects with the configuration of the cluster's mount, and with further lines of TOML.
    pub(super) fn start(program: &Path, cluster: &Cluster, settings: &str) -> Result<Script> {
        let config = cluster.config("mount").with_file_name("library.toml");
        let own = fs::read_to_string(cluster.config("mount"))?;
        fs::write(
            &config,
            crate::extra_mount::configuration(&own, "library", cluster.mount_point(), settings),
        )?;
        let log = File::options().create(true).append(true).open(cluster.data().join("log/library.log"))?;
        let mut child = Command::new(program)
            .arg(config)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()?;
        let replies = BufReader::new(child.stdout.take().context("no pipe")?);
        let script = Script(RefCell::new((child, replies)));
        script.view("/", None).with_context(|| cluster.log_tails())?;
        Ok(script)
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.borrow().0.id()
    }

    /// Starts a view of the superuser.
    pub(super) fn view(&self, root: &str, timeout_ms: Option<u64>) -> Result<(), Errno> {
        self.call::<()>(json!({"view": [root, timeout_ms]}))?;
        self.act_as(0, &[], 0)
    }

    /// Sets the user, who has a group of the same number.
    pub(super) fn act_as(&self, user: u32, groups: &[u32], umask: u32) -> Result<(), Errno> {
        self.call(json!({"credentials": [user, user, groups, umask]}))
    }

    pub(super) fn on_path<T: DeserializeOwned>(&self, path: &str, call: Value) -> Result<T, Errno> {
        self.call(json!({"path": [path, call]}))
    }

    pub(super) fn on_file<T: DeserializeOwned>(&self, file: u64, call: Value) -> Result<T, Errno> {
        self.call(json!({"file": [file, call]}))
    }

    pub(super) fn call<T: DeserializeOwned>(&self, call: Value) -> Result<T, Errno> {
        Ok(self.exchange(&call, &[])?.0)
    }

    /// Makes a call that takes or returns data.
    pub(super) fn transfer(&self, call: Value, data: &[u8]) -> Result<Vec<u8>, Errno> {
        Ok(self.exchange::<()>(&call, data)?.1)
    }

    /// A failure of the program itself is `EPROTO`, which no call returns.
    fn exchange<T: DeserializeOwned>(&self, call: &Value, data: &[u8]) -> Reply<T> {
        self.try_exchange(call, data).unwrap_or_else(|error| {
            println!("{PROGRAM}: {call}: {error:#}");
            Err(Errno::PROTO)
        })
    }

    fn try_exchange<T: DeserializeOwned>(&self, call: &Value, data: &[u8]) -> Result<Reply<T>> {
        let ((child, replies), mut line) = (&mut *self.0.borrow_mut(), String::new());
        let request = format!("{}\n", json!([call, data.len()]));
        child.stdin.as_mut().context("no pipe")?.write_all(&[request.as_bytes(), data].concat())?;
        replies.read_line(&mut line)?;
        let (result, length): (Result<T, (Option<i32>, String)>, usize) = serde_json::from_str(&line)?;
        let mut data = vec![0; length];
        replies.read_exact(&mut data)?;
        Ok(match result {
            Ok(value) => Ok((value, data)),
            Err((errno, text)) => Err(Errno::from_raw_os_error(errno.context(text)?)),
        })
    }

    /// Closes the file system, which must succeed.
    pub(super) fn stop(mut self) -> Result<()> {
        let status = self.0.get_mut().0.wait()?;
        ensure!(status.success(), "{PROGRAM} failed to close the file system: {status}");
        Ok(())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let child = &mut self.0.get_mut().0;
        child.kill().and_then(|()| child.wait()).ok();
    }
}
