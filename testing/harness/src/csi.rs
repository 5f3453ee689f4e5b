//! Runs the CSI driver's controller beside a cluster, and calls it through `curl`.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(60);
/// The gRPC codes `ABORTED` and `UNAVAILABLE`, after which Kubernetes repeats a call.
const REPEATED: [&str; 2] = ["10", "14"];
const MULTI_NODE_MULTI_WRITER: u64 = 5;
/// A gRPC message follows a flag and its length.
const PREFIX_BYTES: usize = 5;

/// A running controller. Dropping it stops the process.
pub(crate) struct Controller {
    process: Child,
    directory: TempDir,
}

impl Controller {
    /// Starts a controller with a new Secret for the directory `export` of the cluster.
    pub(crate) fn start(cluster: &Cluster, export: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let manifest = shell::stdout(&mut cluster.mooseng(&["csi", "secret", &format!(":/{export}")]))?;
        write_secret(&manifest, directory.path())?;
        let mut command = cluster.mooseng(&["daemon", "csi", "--role=controller", "--endpoint=socket"]);
        command.args(["--secret=.", "--state=state"]).current_dir(directory.path());
        command.stdin(Stdio::null()).stderr(File::create(directory.path().join("log"))?);
        let controller = Self { process: command.spawn()?, directory };
        let socket = controller.directory.path().join("socket");
        wait::until(LIMIT, "the controller to listen", || Ok(UnixStream::connect(&socket).is_ok()))
            .with_context(|| controller.log())?;
        Ok(controller)
    }

    /// Creates a volume, empty or from a snapshot, or finds the one with this name. Returns its id.
    pub(crate) fn create_volume(&self, name: &str, bytes: u64, snapshot: Option<&str>) -> Result<String> {
        let capability = [field(2, []), field(3, number(1, MULTI_NODE_MULTI_WRITER))].concat();
        let mut request = [field(1, name), field(2, number(1, bytes)), field(3, capability)].concat();
        if let Some(snapshot) = snapshot {
            request.extend(field(6, field(1, field(1, snapshot))));
        }
        id_in(&self.call("CreateVolume", &request)?)
    }

    /// Takes a snapshot, or finds the one with this name. Returns its id.
    pub(crate) fn create_snapshot(&self, name: &str, volume: &str) -> Result<String> {
        id_in(&self.call("CreateSnapshot", &[field(1, volume), field(2, name)].concat())?)
    }

    pub(crate) fn delete_volume(&self, id: &str) -> Result<()> {
        self.call("DeleteVolume", &field(1, id)).map(drop)
    }

    pub(crate) fn delete_snapshot(&self, id: &str) -> Result<()> {
        self.call("DeleteSnapshot", &field(1, id)).map(drop)
    }

    fn call(&self, method: &str, request: &[u8]) -> Result<Vec<u8>> {
        let directory = self.directory.path();
        let length = u32::try_from(request.len())?.to_be_bytes();
        fs::write(directory.join("request"), [&[0][..], &length, request].concat())?;
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--http2-prior-knowledge", "--unix-socket", "socket"]);
        curl.args(["-H", "content-type: application/grpc", "--data-binary", "@request"]);
        curl.args(["--dump-header", "-", "--output", "reply"]).current_dir(directory);
        curl.arg(format!("http://localhost/csi.v1.Controller/{method}"));
        wait::until(LIMIT, method, || {
            let headers = shell::stdout(&mut curl)?;
            let code =
                headers.lines().find_map(|line| line.strip_prefix("grpc-status: ")).unwrap_or_default();
            ensure!(code == "0" || REPEATED.contains(&code), "{method} has failed: {headers}");
            Ok(code == "0")
        })
        .with_context(|| self.log())?;
        let reply = fs::read(directory.join("reply"))?;
        Ok(reply.get(PREFIX_BYTES..).context("the reply has no message")?.to_vec())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        // After this signal it ends its session, whose leases would delay other clients.
        shell::signal(self.process.id(), rustix::process::Signal::TERM);
        self.process.wait().ok();
    }
}

/// Writes the files that the kubelet would give a pod.
fn write_secret(manifest: &str, directory: &Path) -> Result<()> {
    let (_, data) = manifest.split_once("\ndata:\n").context("the Secret has no data")?;
    let encoded = directory.join("encoded");
    for line in data.lines() {
        let (name, value) = line.trim().split_once(": ").context("an entry of the Secret has no value")?;
        fs::write(&encoded, value)?;
        fs::write(directory.join(name), shell::stdout(Command::new("base64").arg("-d").arg(&encoded))?)?;
    }
    Ok(())
}

/// Encodes a string or a message as a field of Protocol Buffers.
fn field(tag: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    let value = value.as_ref();
    [&[tag << 3 | 2][..], &varint(value.len() as u64), value].concat()
}

fn number(tag: u8, value: u64) -> Vec<u8> {
    [vec![tag << 3], varint(value)].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// Both replies have the new object in field 1, and its id in field 2 of that.
fn id_in(reply: &[u8]) -> Result<String> {
    let id = find_field(reply, 1).and_then(|object| find_field(object, 2)).context("the reply has no id")?;
    Ok(String::from_utf8(id.to_vec())?)
}

/// Returns a string or a message. The replies have only those and varints.
fn find_field(mut message: &[u8], tag: u64) -> Option<&[u8]> {
    loop {
        let key = take_varint(&mut message)?;
        let value = take_varint(&mut message)?;
        if key & 7 == 2 {
            let content = message.split_off(..usize::try_from(value).ok()?)?;
            if key >> 3 == tag {
                return Some(content);
            }
        }
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    let digits = bytes.split_off(..=last)?;
    Some(digits.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
