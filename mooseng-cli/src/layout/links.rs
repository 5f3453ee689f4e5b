//! The messages of the control socket of `up`, and the caller's side. A request and its reply are one JSON value each.

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

pub(crate) const SOCKET: &str = "link.sock";
/// Killed daemons may have to finish a disk write first.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    List,
    Cut,
    /// Cut a region off, and kill its daemons.
    Kill,
    /// Restore links. Unless a single link is named, also start the regions' dead daemons.
    Restore,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) action: Action,
    /// `None`: all regions.
    pub(crate) region: Option<String>,
    /// `None`: all other regions.
    pub(crate) other: Option<String>,
    /// Only the direction from `region` to `other`.
    pub(crate) one_way: bool,
}

/// The state after a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) schema: u32,
    pub(crate) rtt_ms: u32,
    pub(crate) links: Vec<Link>,
    pub(crate) regions: Vec<RegionDaemons>,
    /// The daemons that the request killed or started.
    pub(crate) killed: Vec<String>,
    pub(crate) started: Vec<String>,
}

/// One direction of a link.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) cut: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RegionDaemons {
    pub(crate) name: String,
    pub(crate) mount: String,
    pub(crate) mount_point: PathBuf,
    pub(crate) running: Vec<String>,
    pub(crate) stopped: Vec<String>,
}

/// Calls `act` with a path of the socket. The real path may exceed the 108 bytes that a socket address holds.
pub(crate) fn with_socket_path<T>(data: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(data.join("run"))?;
    act(Path::new(&format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())))
}

/// Sends a request to the `up` that runs the cluster in `data`.
pub(crate) fn call(data: &Path, request: &Request) -> anyhow::Result<Reply> {
    let stream = match with_socket_path(data, |path| UnixStream::connect(path)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            bail!(
                "the cluster is not running: start it with `mooseng up --data {}`",
                crate::output::shell_word(data)
            )
        }
        stream => {
            stream.with_context(|| format!("connect to {}", data.join("run").join(SOCKET).display()))?
        }
    };
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    serde_json::to_writer(&stream, request)?;
    stream.shutdown(Shutdown::Write)?;
    let reply: Result<Reply, String> = serde_json::from_reader(io::BufReader::new(&stream))
        .context("`mooseng up` did not reply; it may be starting or stopping")?;
    reply.map_err(anyhow::Error::msg)
}
