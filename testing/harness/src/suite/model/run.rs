//! One run: it picks steps, keeps files open between them, and compares what they read with the model.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;

use super::access::{Access, Handle, Via};
use super::driver::Message;
use super::listings::Listings;
use super::state::{self, Backup, Id, Tree, is_live};
use super::swarm::{Element, Swarm};
use crate::random::Random;
use crate::s3::S3;
use crate::shell::{self, Finished};
use crate::suite::differential::{FileCall, Library};
use crate::suite::script::Script;
use crate::wait;

/// The names are few, so that steps meet.
pub(super) const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
pub(super) const USERS: [u32; 3] = [0, 1001, 1002];
/// The two mounts of the steps.
pub(super) const MOUNT_NAMES: [&str; 2] = ["mount-a", "mount-b"];
const HELD_MAX: usize = 8;
/// How long an open file may show cached data after a change of leader (docs/consistency.md).
const REVALIDATION: Duration = Duration::from_secs(15);

/// The number of chunkservers with which a cluster starts.
pub(super) const SERVERS: u32 = 4;

pub(super) fn original_servers() -> Vec<String> {
    (1..=SERVERS).map(|number| format!("chunkserver-{number}")).collect()
}

/// What the model knows of its cluster.
pub(super) struct Setup {
    pub(super) swarm: Swarm,
    pub(super) binary: PathBuf,
    pub(super) data: PathBuf,
    pub(super) mounts: [PathBuf; 3],
    /// The supervisors of the first two mounts.
    pub(super) supervisors: [u32; 2],
    /// A client for each user, if the swarm has S3.
    pub(super) gateways: Vec<S3>,
}

/// The fault that is in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Weather {
    Calm,
    /// A part is slow, full or absent.
    Degraded,
    /// All disks may be full, so that the leader purges the trash.
    Full,
    /// The leader may change.
    Failover,
}

pub(super) struct Run<'a> {
    pub(super) setup: Setup,
    pub(super) access: Access<'a>,
    pub(super) random: Random,
    pub(super) tree: Tree,
    pub(super) backup: Option<Backup>,
    pub(super) held: Vec<Handle<'a>>,
    pub(super) listings: Listings,
    /// The last file in the trash for each name, with its inode number.
    pub(super) trash: BTreeMap<&'static str, (Id, u64)>,
    /// The files whose stack of patches has been filled for the next burst.
    pub(super) stacked: Vec<Id>,
    /// The chunkservers that belong to the cluster.
    pub(super) servers: Vec<String>,
    pub(super) drained: Option<String>,
    pub(super) weather: Weather,
    /// The file that steps prefer for a while, so that they meet.
    favourite: Id,
    /// The mounts that may have changes which are not synced.
    pub(super) unsynced: [bool; 2],
    watcher: SyncSender<Message>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        setup: Setup,
        library: Option<(&'a Script, &'a Library<'a>)>,
        watcher: SyncSender<Message>,
    ) -> Self {
        Self {
            access: Access { mounts: setup.mounts.clone(), library },
            random: Random::seeded(!setup.swarm.seed),
            setup,
            tree: Tree::default(),
            backup: None,
            held: Vec::new(),
            listings: Listings::default(),
            trash: BTreeMap::new(),
            stacked: Vec::new(),
            servers: original_servers(),
            drained: None,
            weather: Weather::Calm,
            favourite: 0,
            unsynced: [false; 2],
            watcher,
        }
    }

    /// Makes a random step, and then some reads.
    pub(super) fn step(&mut self) -> Result<()> {
        let element = self.pick(&self.setup.swarm.steps());
        self.perform(element)?;
        (0..self.random.below(3)).try_for_each(|_| self.read())?;
        if self.chance(3) { self.pause(2) } else { Ok(()) }
    }

    /// Leaves some files in the hands of their writers, for the backup or the crash that comes next.
    pub(super) fn write_unobserved(&mut self) -> Result<()> {
        self.sync_mounts()?;
        let writes: Vec<_> =
            [Element::Append, Element::Overwrite].into_iter().filter(|it| self.has(*it)).collect();
        writes.iter().cycle().take(4 * writes.len()).try_for_each(|element| self.perform(*element))?;
        self.sync_mounts()?;
        let logs = if self.has(Element::Append) { 2 } else { 0 };
        (0..logs).try_for_each(|_| self.rotate_log().map(drop))
    }

    pub(super) fn perform(&mut self, element: Element) -> Result<()> {
        let has_file = self.tree.names.keys().any(|path| is_live(path));
        let is_done = match element {
            Element::Inline | Element::Packed | Element::Large => self.create(element),
            _ if !has_file => return Ok(()),
            Element::Holding => {
                let (path, id) = self.file(is_live);
                self.move_in((&path, id))
            }
            Element::S3 => self.use_s3(),
            Element::Users => self.change_access(),
            Element::Overwrite => self.overwrite(),
            Element::Append if self.chance(10) => self.rotate_log(),
            Element::Append => self.append(),
            Element::Follow => self.follow(),
            Element::Stream => self.stream(),
            Element::Truncate => self.truncate(),
            Element::Holes => self.allocate(),
            Element::Mapping => self.map(),
            Element::Locks => self.lock(),
            Element::Links => self.link(),
            Element::Remove => self.remove(),
            Element::Cp => self.copy(),
            Element::Listing => self.list(),
            _ => self.use_feature(element),
        };
        if is_done.with_context(|| format!("{element:?} failed"))? {
            self.exercised(element);
        }
        Ok(())
    }

    /// Leaves time for background work.
    pub(super) fn pause(&self, seconds: u64) -> Result<()> {
        self.note(format_args!("pause {seconds} s"));
        wait::sleep(Duration::from_secs(seconds))
    }

    pub(super) fn note(&self, step: impl Display) {
        self.watcher.send(Message::Step(step.to_string())).ok();
    }

    pub(super) fn finding(&self, text: impl Display) {
        self.watcher.send(Message::Finding(text.to_string())).ok();
    }

    pub(super) fn exercised(&self, element: Element) {
        self.watcher.send(Message::Exercised(element)).ok();
    }

    /// Runs a program, and accepts any exit code.
    pub(super) fn finish(&self, command: Command) -> Result<Finished> {
        let (reply, finished) = sync_channel(1);
        self.watcher
            .send(Message::Program(command.into(), reply))
            .map_err(|_| anyhow!("the run has ended"))?;
        Ok(finished.recv()?)
    }

    pub(super) fn mooseng(&self, words: &[&str]) -> Result<Finished> {
        let mut command = Command::new(&self.setup.binary);
        command.arg("--data").arg(&self.setup.data).args(words);
        self.finish(command)
    }

    /// Runs a command that must succeed. During a fault it is repeated, unless a failed attempt has had its effect.
    pub(super) fn admin_until(&self, words: &[&str], has_effect: impl Fn() -> bool) -> Result<String> {
        let started = Instant::now();
        loop {
            let done = self.mooseng(words)?;
            if done.status.success() || (self.weather != Weather::Calm && has_effect()) {
                return Ok(done.stdout);
            }
            let may_repeat =
                self.weather != Weather::Calm && started.elapsed() < super::driver::STEP_LIMIT / 2;
            ensure!(may_repeat, "{words:?}: {}{}", shell::tail(&done.stdout), shell::tail(&done.stderr));
            wait::sleep(Duration::from_millis(500))?;
        }
    }

    pub(super) fn admin(&self, words: &[&str]) -> Result<String> {
        self.admin_until(words, || false)
    }

    pub(super) fn has(&self, element: Element) -> bool {
        self.setup.swarm.has(element)
    }

    pub(super) fn chance(&mut self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    /// Whether to use an element that modifies other steps.
    pub(super) fn sometimes(&mut self, element: Element, percent: u64) -> bool {
        let is_used = self.has(element) && self.chance(percent);
        is_used.then(|| self.exercised(element)).is_some()
    }

    pub(super) fn pick<T: Clone>(&mut self, among: &[T]) -> T {
        among[self.random.index(among.len())].clone()
    }

    pub(super) fn mount(&mut self) -> Via {
        Via::Mount(self.random.index(2))
    }

    pub(super) fn via(&mut self) -> Via {
        if self.sometimes(Element::Library, 30) { Via::Library } else { self.mount() }
    }

    pub(super) fn user(&mut self) -> u32 {
        if self.has(Element::Users) { self.pick(&USERS) } else { 0 }
    }

    /// Lists the files whose path is wanted.
    pub(super) fn files(&self, is_wanted: fn(&str) -> bool) -> Vec<(String, Id)> {
        let files = self.tree.names.iter().filter(|(path, _)| is_wanted(path));
        files.map(|(path, id)| (path.clone(), *id)).collect()
    }

    /// Picks a file among those whose path is wanted. A live one exists during every step.
    pub(super) fn file(&mut self, is_wanted: fn(&str) -> bool) -> (String, Id) {
        let files = self.files(is_wanted);
        let favourite = files.iter().find(|(_, id)| *id == self.favourite).cloned();
        let file = favourite.clone().filter(|_| self.chance(50)).unwrap_or_else(|| self.pick(&files));
        if favourite.is_none() || self.chance(5) {
            self.favourite = file.1;
        }
        file
    }

    pub(super) fn vacant_name(&mut self) -> Option<&'static str> {
        let vacant: Vec<_> = NAMES.into_iter().filter(|name| !self.tree.names.contains_key(*name)).collect();
        (!vacant.is_empty()).then(|| self.pick(&vacant))
    }

    /// Opens a file as a random user, or as root if that one is rightly refused.
    pub(super) fn open(&mut self, via: Via, (path, id): (&str, Id), flags: OFlags) -> Result<Handle<'a>> {
        let mut user = self.user();
        self.note(format_args!("open {path} #{id} via {via:?} as {user}, {flags:?}"));
        if !self.tree.objects[id].allows(user, flags.contains(OFlags::RDWR)) {
            let refusal = self.access.open(via, user, (path, id), flags - OFlags::TRUNC).err();
            ensure!(refusal == Some(Errno::ACCESS), "wrong access: #{id} gives {refusal:?} to user {user}");
            user = 0;
        }
        self.access.open(via, user, (path, id), flags).with_context(|| format!("open of #{id}"))
    }

    /// Takes a held file for which `suits` is true.
    pub(super) fn take_held(&mut self, suits: impl Fn(&Handle<'a>) -> bool) -> Option<Handle<'a>> {
        let places: Vec<usize> = (0..self.held.len()).filter(|at| suits(&self.held[*at])).collect();
        let at = (!places.is_empty()).then(|| self.pick(&places))?;
        Some(self.held.remove(at))
    }

    /// Returns a held or newly opened file for writes at any offset.
    pub(super) fn writer(&mut self) -> Result<Handle<'a>> {
        let (via, (path, id), any_serves) = (self.via(), self.file(is_live), self.chance(20));
        let suits = |it: &Handle<'a>| it.flags == OFlags::RDWR && (it.id == id || any_serves);
        let held = self.chance(70).then(|| self.take_held(suits)).flatten();
        held.map_or_else(|| self.open(via, (&path, id), OFlags::RDWR), Ok)
    }

    /// Changes a file's bytes in the model.
    pub(super) fn wrote(&mut self, id: Id, offset: u64, bytes: Vec<u8>) {
        self.tree.objects[id].content.write(offset, &bytes);
        self.tree.objects[id].changes += 1;
        self.backup.iter_mut().for_each(|backup| backup.writes.push((id, offset, bytes.clone())));
    }

    /// Passes a writer's changes to the other clients, in any way that the manual names.
    pub(super) fn publish(&mut self, handle: Handle<'a>) -> Result<()> {
        if let Via::Mount(number) = handle.via
            && !handle.is_resident
            && self.sometimes(Element::Closing, 50)
        {
            self.unsynced[number] = true;
            return self.close(handle);
        }
        let is_full = self.chance(40);
        self.note(format_args!("{} {handle}", if is_full { "fsync" } else { "fdatasync" }));
        if is_full { handle.call(FileCall::Fsync) } else { handle.sync_data() }
            .with_context(|| format!("sync of {handle}"))?;
        self.put_away(handle)
    }

    /// Makes a change of names or attributes durable, or notes that it is not.
    pub(super) fn publish_names(&mut self, via: Via, directory: &str) -> Result<()> {
        match via {
            Via::Mount(number) if self.sometimes(Element::Closing, 50) => self.unsynced[number] = true,
            _ => self.access.sync_names(via, directory).context("sync of a directory")?,
        }
        Ok(())
    }

    /// Syncs what the steps have not. A sync would also end the states in which a synced file can be caught.
    pub(super) fn sync_mounts(&mut self) -> Result<()> {
        for (mount, is_unsynced) in self.access.mounts.iter().zip(std::mem::take(&mut self.unsynced)) {
            is_unsynced.then(|| self.admin(&["sync", &mount.to_string_lossy()])).transpose()?;
        }
        Ok(())
    }

    /// Holds or closes a file that has no unpublished changes.
    pub(super) fn put_away(&mut self, handle: Handle<'a>) -> Result<()> {
        if handle.lock.is_none() && !handle.is_resident && !self.sometimes(Element::Holding, 85) {
            return self.close(handle);
        }
        self.held.push(handle);
        let is_passing = |it: &Handle<'a>| !it.is_resident || self.tree.names.values().all(|id| *id != it.id);
        let passing: Vec<usize> = (0..self.held.len()).filter(|at| is_passing(&self.held[*at])).collect();
        let oldest = (passing.len() > HELD_MAX).then(|| self.held.remove(passing[0]));
        oldest.map_or(Ok(()), |handle| self.close(handle))
    }

    /// Starts a long-running program on each mount, with two descriptors of a file.
    pub(super) fn move_in(&mut self, file: (&str, Id)) -> Result<bool> {
        if self.held.iter().any(|it| it.id == file.1 && it.is_resident) {
            return Ok(false);
        }
        for via in [Via::Mount(0), Via::Mount(1)] {
            for flags in [OFlags::RDWR, OFlags::RDWR | OFlags::APPEND] {
                let handle = Handle { is_resident: true, ..self.open(via, file, flags)? };
                self.held.push(handle);
            }
        }
        Ok(true)
    }

    pub(super) fn close(&mut self, handle: Handle<'a>) -> Result<()> {
        self.note(format_args!("close {handle}"));
        // The kernel releases the locks of a closed file only later.
        handle.lock.map(|_| handle.call(FileCall::Flock(FlockOperation::NonBlockingUnlock))).transpose()?;
        let (id, closed) = (handle.id, handle.close());
        if self.tree.objects[id].is_gone { Ok(()) } else { closed.with_context(|| format!("close of #{id}")) }
    }

    pub(super) fn close_all(&mut self) -> Result<()> {
        self.listings = Listings::default();
        std::mem::take(&mut self.held).into_iter().try_for_each(|handle| self.close(handle))
    }

    /// Reads a held file, or a path that may not exist.
    pub(super) fn read(&mut self) -> Result<()> {
        let held = self.chance(50).then(|| self.take_held(|_| true)).flatten();
        let handle = if let Some(handle) = held {
            handle
        } else {
            let (via, mut path) = (self.via(), self.pick(&NAMES).to_owned());
            if self.has(Element::Snapshots) && self.chance(40) {
                path = format!(".snapshots/{}/{path}", self.pick(&super::features::SNAPSHOTS));
            }
            let Some(handle) = self.look_up(via, &path)? else { return Ok(()) };
            handle
        };
        let size = self.tree.objects[handle.id].content.size();
        match self.random.below(3) {
            0 => self.check_whole(&handle),
            1 => self.check(&handle, size.saturating_sub(5000)..size + 5000),
            _ => {
                let start = self.random.below(size + 1);
                let end = start + self.pick(&[100, 5000, 300_000]);
                self.check(&handle, start..end);
            }
        }
        self.put_away(handle)
    }

    /// Opens a path for reading, or checks that it does not exist.
    pub(super) fn look_up(&mut self, via: Via, path: &str) -> Result<Option<Handle<'a>>> {
        let id = self.tree.names.get(path).copied();
        let mut result = Err(Errno::NOENT);
        self.note(format_args!(
            "look up {path} {} via {via:?}",
            id.map_or("#none".into(), |id| format!("#{id}"))
        ));
        let wrong = self.patiently(|| {
            result = self.access.open(via, 0, (path, id.unwrap_or_default()), OFlags::RDONLY);
            let error = result.as_ref().err().copied();
            (error != id.is_none().then_some(Errno::NOENT))
                .then(|| format!("{path} gives {error:?} via {via:?}"))
        });
        let kind = if is_live(path) { "wrong name" } else { "wrong name in a snapshot" };
        wrong.into_iter().for_each(|wrong| self.finding(format_args!("{kind}: {wrong}")));
        let is_tested = self.has(Element::Users) && result.is_ok();
        id.filter(|_| is_tested)
            .map_or(Ok(id.and(result.ok())), |id| self.open(via, (path, id), OFlags::RDONLY).map(Some))
    }

    /// Repeats a check that fails while caches may lag.
    pub(super) fn patiently(&self, mut wrong: impl FnMut() -> Option<String>) -> Option<String> {
        let (mut found, limit) =
            (None, if self.weather == Weather::Failover { REVALIDATION } else { Duration::ZERO });
        wait::quietly(limit, || {
            found = wrong();
            found.is_none()
        });
        found
    }

    pub(super) fn check_whole(&self, handle: &Handle<'_>) {
        self.tree.objects[handle.id].windows().into_iter().for_each(|range| self.check(handle, range));
    }

    pub(super) fn check(&self, handle: &Handle<'_>, range: Range<u64>) {
        self.note(format_args!("read {handle}, {range:?}"));
        let (object, length) = (&self.tree.objects[handle.id], range.end - range.start);
        let wrong = self.patiently(|| match handle.read(range.start, length) {
            Ok(read) => state::difference(range.start, &object.content.read(range.start, length), &read),
            Err(Errno::STALE | Errno::NOENT | Errno::IO) if object.is_gone => None,
            Err(error) => Some(format!("read error: {error}")),
        });
        let kind = if object.is_gone { "removed snapshot, " } else { "" };
        wrong.into_iter().for_each(|wrong| self.finding(format_args!("{kind}{wrong}, {handle}")));
    }
}
