//! The control socket of `up`, through which `mooseng link` cuts links and kills regions.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::daemons::Daemons;
use super::proxy::{Cuts, Proxy};
use crate::layout::Regions;
use crate::layout::links::{Action, Link, RegionDaemons, Reply, Request, SOCKET, with_socket_path};
use crate::output;

const REQUEST_MAX: u64 = 4096;
/// How long a caller may hold up `up`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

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
        // The listener does not block, so this fails if the wait has ended without a caller.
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
        let region = number(&request.region)?;
        let other = number(&request.other)?;
        ensure!(region.is_none() || region != other, "a link joins two different regions");
        let mut cuts = self.proxy.cuts();
        if request.action != Action::List {
            for (from, to) in directions(self.regions.count(), region, other, request.one_way) {
                cuts.set(from, to, request.action != Action::Restore);
            }
            self.proxy.set_cuts(cuts);
        }
        let mut killed = Vec::new();
        let mut started = Vec::new();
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

/// Returns the directions, as `(from, to)`, that a request names. `None` stands for every region.
fn directions(
    count: u8,
    region: Option<u8>,
    other: Option<u8>,
    one_way: bool,
) -> impl Iterator<Item = (u8, u8)> {
    let is_named =
        move |from, to| region.is_none_or(|name| name == from) && other.is_none_or(|name| name == to);
    let all = (1..=count).flat_map(move |from| (1..=count).map(move |to| (from, to)));
    all.filter(move |&(from, to)| from != to && (is_named(from, to) || (!one_way && is_named(to, from))))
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
