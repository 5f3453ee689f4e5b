//! The control socket of `up`, through which `mooseng link` cuts links and kills regions. A request and its reply are
//! one JSON value each.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use super::daemons::Daemons;
use super::proxy::{Cuts, Proxy};
use crate::layout::Regions;
use crate::output;

const SOCKET: &str = "link.sock";
const REQUEST_MAX: u64 = 4096;
/// How long a caller may hold up `up`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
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
fn with_socket_path<T>(data: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(data.join("run"))?;
    act(Path::new(&format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())))
}

/// Sends a request to the `up` that runs the cluster in `data`.
pub(crate) fn call(data: &Path, request: &Request) -> anyhow::Result<Reply> {
    let stream = match with_socket_path(data, |path| UnixStream::connect(path)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            bail!("the cluster is not running: start it with `mooseng up --data {}`", data.display())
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

/// The proxy and its control socket.
#[derive(Debug)]
pub(super) struct Links {
    regions: Regions,
    proxy: Proxy,
    listener: UnixListener,
    path: PathBuf,
}

impl Links {
    /// The caller holds the lock on `data`, so an existing socket is left from a crash.
    pub(super) fn start(data: &Path, regions: &Regions) -> anyhow::Result<Self> {
        let rtt = Duration::from_millis(regions.rtt_ms.into());
        let proxy = Proxy::start(regions.count(), regions.proxy_port, rtt)?;
        let path = data.join("run").join(SOCKET);
        drop(fs::remove_file(&path));
        let listener = with_socket_path(data, |path| UnixListener::bind(path))
            .with_context(|| format!("listen on {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(Self { regions: regions.clone(), proxy, listener, path })
    }

    pub(super) fn restore_all(&self) {
        self.proxy.set_cuts(Cuts::default());
    }

    /// Waits up to `timeout` for a request, and serves it.
    pub(super) fn serve(&self, daemons: &mut Daemons, timeout: Duration) -> anyhow::Result<()> {
        match poll(&mut [PollFd::new(&self.listener, PollFlags::IN)], Some(&Timespec::try_from(timeout)?)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error).context("wait for `mooseng link`"),
        }
        let Ok((stream, _)) = self.listener.accept() else { return Ok(()) };
        let mut exchange = || -> anyhow::Result<()> {
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
            let request = serde_json::from_reader(io::BufReader::new((&stream).take(REQUEST_MAX)))?;
            let reply = self.apply(&request, daemons).map_err(|error| format!("{error:#}"));
            Ok(io::Write::write_all(&mut &stream, &serde_json::to_vec(&reply)?)?)
        };
        if let Err(error) = exchange() {
            output::note(&format!("failed to serve `mooseng link`: {error:#}"));
        }
        Ok(())
    }

    fn apply(&self, request: &Request, daemons: &mut Daemons) -> anyhow::Result<Reply> {
        let number =
            |name: &Option<String>| name.as_deref().map(|name| self.regions.number(name)).transpose();
        let (region, other) = (number(&request.region)?, number(&request.other)?);
        ensure!(region.is_none() || region != other, "a link joins two different regions");
        let mut cuts = self.proxy.cuts();
        if request.action != Action::List {
            for (from, to) in directions(self.regions.count(), region, other, request.one_way) {
                cuts.set(from, to, request.action != Action::Restore);
            }
            self.proxy.set_cuts(cuts);
        }
        let (mut killed, mut started) = (Vec::new(), Vec::new());
        match request.action {
            Action::Kill => killed = daemons.kill_region(region.context("name the region to kill")?)?,
            Action::Restore if other.is_none() && !request.one_way => started = daemons.start_dead(region)?,
            Action::List | Action::Cut | Action::Restore => {}
        }
        let name = |number| self.regions.name(number).to_owned();
        let link = |(from, to)| Link { from: name(from), to: name(to), cut: cuts.contains(from, to) };
        let describe = |number| {
            let (mount, mount_point) = daemons.mount_of(number).unwrap_or_default();
            let [running, stopped] = [true, false].map(|running| daemons.names_in(number, running));
            RegionDaemons { name: name(number), mount, mount_point, running, stopped }
        };
        Ok(Reply {
            schema: 1,
            rtt_ms: self.regions.rtt_ms,
            links: directions(self.regions.count(), None, None, false).map(link).collect(),
            regions: (1..=self.regions.count()).map(describe).collect(),
            killed,
            started,
        })
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        // The next start removes it otherwise.
        drop(fs::remove_file(&self.path));
    }
}

/// The directions that a request names.
fn directions(
    count: u8,
    region: Option<u8>,
    other: Option<u8>,
    one_way: bool,
) -> impl Iterator<Item = (u8, u8)> {
    let is_named = move |from, to| region.is_none_or(|it| it == from) && other.is_none_or(|it| it == to);
    let all = (1..=count).flat_map(move |from| (1..=count).map(move |to| (from, to)));
    all.filter(move |&(from, to)| from != to && (is_named(from, to) || !one_way && is_named(to, from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_selects_directions() {
        let named = |region, other, one_way| directions(3, region, other, one_way).collect::<Vec<_>>();
        assert_eq!(named(Some(3), Some(1), false), [(1, 3), (3, 1)]);
        assert_eq!(named(Some(3), Some(1), true), [(3, 1)]);
        assert_eq!(named(Some(2), None, false), [(1, 2), (2, 1), (2, 3), (3, 2)]);
        assert_eq!(named(Some(2), None, true), [(2, 1), (2, 3)]);
        assert_eq!(named(None, None, false).len(), 6);
    }
}
