//! The steps of an administrator. Each returns whether it has done anything.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use rustix::process::Signal;

use super::access::{AUDITOR, TOP, Via};
use super::run::{NAMES, Run, Weather};
use super::state::{Backup, Id, Object, is_live};
use super::swarm::Element;
use crate::suite::differential::FileCall;
use crate::{shell, wait};

pub(super) const SNAPSHOTS: [&str; 3] = ["s1", "s2", "s3"];
/// The share of the snapshot steps that fill a stack of patches, and the snapshots that this takes.
const ROLL_PERCENT: u64 = 8;
const ROLLED: u64 = 18;
/// The patches of a full stack (docs/design/patches.md), and the files that get one before a fault.
const STACK_PATCHES: u64 = 16;
const STACKED_FILES: usize = 3;
/// The lowest value of that setting.
pub(super) const REPAIR_DELAY: Duration = Duration::from_secs(5);
/// The share of the clones that pass through all jobs on trees.
const DETOUR_PERCENT: u64 = 25;
/// The classes with their goals. All survive the loss of a server.
const CLASSES: [(&str, &str); 3] = [("two", "2"), ("coded", "@2+1"), ("three", "3")];
const QUOTA_BYTES: u64 = 1 << 40;
/// Shorter than the leases of a mount.
const MOUNT_PAUSE: Duration = Duration::from_millis(700);
/// Makes one server a tenth fuller than the others.
const BALLAST_BYTES: u64 = 200 << 20;
/// Rates at which calls wait, but no step counts as a hang.
const LIMITED_BANDWIDTHS: [&str; 2] = ["8MiB/s", "32MiB/s"];
const LIMITED_REQUESTS: [&str; 3] = ["200", "1000", "none"];
const LIMITED_STEPS: usize = 8;

impl Run<'_> {
    fn top(&self) -> String {
        self.access.path(Via::Mount(0), "")
    }

    /// Creates the tree, and shortens the delays of background work.
    pub(super) fn prepare(&mut self) -> Result<()> {
        fs::create_dir_all(self.top())?;
        fs::set_permissions(self.top(), Permissions::from_mode(0o777))?;
        // A new leader refuses some commands until it has the servers' reports.
        self.weather = Weather::Degraded;
        let repair_delay = format!("{}s", REPAIR_DELAY.as_secs());
        for (key, value) in
            [("encode_delay", "1s"), ("repair_delay", &repair_delay), ("balance_percent", "1%")]
        {
            self.admin(&["config", "set", key, value])?;
        }
        let retention = if self.has(Element::Trash) { "1h" } else { "0" };
        let classes = &CLASSES[..if self.has(Element::Encoding) { CLASSES.len() } else { 1 }];
        for (name, goal) in classes {
            self.admin(&["class", "create", name, "--keep", goal, "--trash-retention", retention])?;
        }
        let (class, _) = self.pick(&classes[..classes.len().min(2)]);
        self.admin(&["file", "class", "--set", class, &self.top()])?;
        if self.has(Element::Quota) {
            self.admin(&["quota", "set", &self.top(), "--bytes", &QUOTA_BYTES.to_string()])?;
        }
        self.weather = Weather::Calm;
        if self.has(Element::Listing) { self.create_crowd() } else { Ok(()) }
    }

    pub(super) fn use_feature(&mut self, element: Element) -> Result<bool> {
        let is_calm = self.weather == Weather::Calm;
        match element {
            Element::Encoding => self.change_class(),
            Element::Snapshots if self.chance(ROLL_PERCENT) => self.roll_snapshots(),
            Element::Snapshots => self.snapshot(),
            Element::Clones => self.clone_file(),
            Element::Quota => self.exceed_quota(),
            // The trash may have been purged, and another program would find no space.
            Element::Trash | Element::Balance if self.weather == Weather::Full => Ok(false),
            Element::Trash => self.undelete(),
            Element::Mirror if is_calm => self.audit(),
            Element::Drain if is_calm => self.drain(),
            Element::Balance => self.unbalance(),
            Element::Limits => self.limit_clients(),
            Element::Upgrade | Element::KilledMount if is_calm => self.replace_worker(element),
            Element::Mirror | Element::Drain | Element::Upgrade | Element::KilledMount => Ok(false),
            _ => bail!("{element:?} is no step"),
        }
    }

    /// Makes some steps while all clients share a rate limit, and removes it.
    fn limit_clients(&mut self) -> Result<bool> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let bandwidth = self.pick(&LIMITED_BANDWIDTHS);
        let requests = self.pick(&LIMITED_REQUESTS);
        self.admin(&["limit", "set", "--client", &host, "--bandwidth", bandwidth, "--requests", requests])?;
        // An active client learns of it with its next keep-alive.
        self.pause(1)?;
        let mut steps = self.setup.swarm.steps();
        // A stream would take minutes at these rates.
        steps.retain(|element| ![Element::Limits, Element::Stream].contains(element));
        for _ in 0..LIMITED_STEPS {
            let element = self.pick(&steps);
            self.perform(element)?;
            self.read()?;
        }
        // Unlike `limit remove`, this can be repeated during a fault.
        self.admin(&["limit", "set", "--client", &host, "--bandwidth", "none", "--requests", "none"])?;
        Ok(true)
    }

    /// May stop a mount for a moment, while the next command runs.
    fn maybe_pause_mount(&mut self) {
        let number = self.random.index(2);
        if self.weather == Weather::Calm && self.sometimes(Element::SlowMount, 60) {
            self.note(format_args!("fault: Mount({number}) pauses"));
            let supervisor = self.setup.supervisors[number];
            shell::signal(supervisor, Signal::STOP);
            std::thread::spawn(move || {
                wait::sleep(MOUNT_PAUSE).ok();
                shell::signal(supervisor, Signal::CONT);
            });
        }
    }

    fn exists(&self, path: &str) -> bool {
        Path::new(&self.access.path(Via::Mount(0), path)).exists()
    }

    /// Reads a whole file, or checks that it does not exist.
    fn verify(&mut self, via: Via, path: &str) -> Result<()> {
        let Some(handle) = self.look_up(via, path)? else { return Ok(()) };
        self.check_whole(&handle);
        if via == AUDITOR { self.close(handle) } else { self.put_away(handle) }
    }

    /// Compares all files through the auditor's mount. A mirror catches up first, and has no snapshots.
    pub(super) fn audit(&mut self) -> Result<bool> {
        let mut paths: Vec<String> = NAMES.map(String::from).into();
        if self.has(Element::Mirror) {
            self.sync_mounts()?;
            self.note("sync the mirror");
            self.admin(&["sync", "--remote", &self.top()])?;
        } else {
            paths.extend(self.tree.names.keys().filter(|path| !is_live(path)).cloned());
        }
        paths.iter().try_for_each(|path| self.verify(AUDITOR, path)).map(|()| true)
    }

    /// Repeats the audit of a mirror that has caught up, and may be unable to confirm that.
    pub(super) fn audit_mirror_again(&mut self) -> Result<()> {
        NAMES.iter().try_for_each(|path| self.verify(AUDITOR, path))
    }

    fn change_class(&mut self) -> Result<bool> {
        let ((path, id), (class, _)) = (self.file(is_live), self.pick(&CLASSES));
        let (path, id) =
            if self.chance(30) { (String::new(), String::new()) } else { (path, format!("#{id}")) };
        self.note(format_args!("give the class {class} to ./{path} {id}"));
        let mut words = vec!["file", "class", "--set", class];
        let local = self.access.path(Via::Mount(0), &path);
        words.extend(path.is_empty().then_some("-r").into_iter().chain([&local[..]]));
        self.admin(&words).map(|_| true)
    }

    /// Takes or removes a snapshot. Programs that poll for it look before and after.
    fn snapshot(&mut self) -> Result<bool> {
        let name = self.pick(&SNAPSHOTS);
        let (file, _) = self.file(is_live);
        let (directory, vias) = (format!(".snapshots/{name}"), [self.via(), self.via()]);
        let look = |run: &mut Self| {
            vias.into_iter().try_for_each(|via| {
                run.look_up(via, &format!("{directory}/{file}"))?
                    .map_or(Ok(()), |handle| run.put_away(handle))
            })
        };
        look(self)?;
        self.maybe_pause_mount();
        self.toggle_snapshot(name)?;
        look(self).map(|()| true)
    }

    /// Takes a snapshot, or removes it if it exists.
    fn toggle_snapshot(&mut self, name: &str) -> Result<()> {
        let top = format!("/{TOP}");
        let directory = format!(".snapshots/{name}");
        if self.tree.snapshots.contains(name) {
            self.note(format_args!("remove snapshot {name}"));
            self.admin_until(&["snapshot", "remove", &top, name], || !self.exists(&directory))?;
            self.tree.remove_snapshot(name);
            self.listings.note_removed_snapshot(name);
        } else {
            self.note(format_args!("create snapshot {name}"));
            self.admin_until(&["snapshot", "create", &top, name], || self.exists(&directory))?;
            self.tree.take_snapshot(name);
        }
        Ok(())
    }

    /// Changes a few bytes of one file after each of many snapshots, so that its patches must be merged.
    fn roll_snapshots(&mut self) -> Result<bool> {
        let (path, id) = self.file(is_live);
        let is_open_elsewhere = self.held.iter().any(|it| it.id == id && it.lock.is_some());
        if self.weather != Weather::Calm || is_open_elsewhere {
            return Ok(false);
        }
        for _ in 0..ROLLED {
            let offset = self.random.below(self.tree.objects[id].content.size() + 1);
            self.add_patches(&[(&path, id)], offset)?;
        }
        let via = self.via();
        self.verify(via, &path).map(|()| true)
    }

    /// Changes a few bytes of each file under a passing snapshot.
    fn add_patches(&mut self, files: &[(&str, Id)], offset: u64) -> Result<()> {
        let top = format!("/{TOP}");
        self.note("create and remove a snapshot");
        self.admin_until(&["snapshot", "create", &top, "rolling"], || self.exists(".snapshots/rolling"))?;
        for file in files {
            let via = self.via();
            let handle = self.open(via, *file, rustix::fs::OFlags::RDWR)?;
            self.write(&handle, offset, 50)?;
            handle.sync_data()?;
            self.close(handle)?;
        }
        self.admin_until(&["snapshot", "remove", &top, "rolling"], || !self.exists(".snapshots/rolling"))?;
        Ok(())
    }

    /// Writes some large files whose next change needs a merge of their patches. Returns the path of the first.
    pub(super) fn fill_stacks(&mut self) -> Result<String> {
        let first = self.random.index(NAMES.len() - STACKED_FILES);
        let mut files: Vec<(&str, Id)> = Vec::new();
        for name in &NAMES[first..first + STACKED_FILES] {
            let via = self.via();
            let id = self.create_named(Element::Large, via, name)?;
            // Two names may be links to one file.
            if files.iter().all(|(_, other)| *other != id) {
                files.push((name, id));
            }
        }
        // No patch hides another, and all are in one block, so that no idle merge shortens the stack.
        for number in 0..STACK_PATCHES {
            self.add_patches(&files, number * 1000)?;
        }
        let name = self.pick(&SNAPSHOTS);
        if self.tree.snapshots.contains(name) {
            self.toggle_snapshot(name)?;
        }
        self.toggle_snapshot(name)?;
        self.exercised(Element::Snapshots);
        self.stacked = files.iter().map(|(_, id)| *id).collect();
        Ok(NAMES[first].to_owned())
    }

    fn clone_file(&mut self) -> Result<bool> {
        let (number, (from, source)) = (self.random.index(2), self.file(|_| true));
        let Some(to) = self.vacant_name() else { return Ok(false) };
        self.note(format_args!(
            "clone {from} #{source} as {to} #{} via Mount({number})",
            self.tree.objects.len()
        ));
        let [local_from, local_to] = [&from[..], to].map(|path| self.access.path(Via::Mount(number), path));
        self.maybe_pause_mount();
        if self.weather == Weather::Calm && is_live(&from) && self.chance(DETOUR_PERCENT) {
            self.clone_by_detour(Via::Mount(number), &from, &local_to)?;
        } else {
            self.admin_until(&["clone", &local_from, &local_to], || self.exists(to))?;
        }
        self.tree.create(to, Object { origin: None, ..self.tree.objects[source].clone() });
        self.unsynced[number] = true;
        Ok(true)
    }

    /// Takes a file from a clone of the whole tree, in which it was damaged and restored.
    fn clone_by_detour(&mut self, via: Via, from: &str, local_to: &str) -> Result<()> {
        self.note("clone, restore and remove the tree for that");
        let [top, copy, file] =
            ["", "detour", &format!("detour/{from}")].map(|path| self.access.path(via, path));
        self.admin(&["clone", &top, &copy])?;
        self.admin(&["snapshot", "create", &copy, "s"])?;
        File::options().write(true).open(&file)?.write_all_at(b"damage", 3)?;
        self.admin(&["snapshot", "restore", &copy, "s", "--yes"])?;
        self.admin(&["clone", &file, local_to])?;
        for snapshot in fs::read_dir(format!("{copy}/.snapshots"))?.collect::<Result<Vec<_>, _>>()? {
            self.admin(&["snapshot", "remove", &copy, &snapshot.file_name().to_string_lossy()])?;
        }
        self.admin(&["remove", &copy, "--yes"]).map(drop)
    }

    /// A refused change must leave the file as it is.
    fn exceed_quota(&mut self) -> Result<bool> {
        let (via, (path, id)) = (self.via(), self.file(is_live));
        let handle = self.open(via, (&path, id), rustix::fs::OFlags::RDWR)?;
        self.note(format_args!("exceed the quota with {handle}"));
        let result = handle.call(FileCall::Ftruncate(2 * QUOTA_BYTES));
        ensure!(result == Err(Errno::DQUOT), "quota: {handle} gives {result:?}");
        self.check_whole(&handle);
        self.put_away(handle).map(|()| true)
    }

    fn undelete(&mut self) -> Result<bool> {
        let name = self.trash.keys().find(|name| !self.tree.names.contains_key(**name)).copied();
        let Some((name, (id, inode))) = name.and_then(|name| self.trash.remove_entry(name)) else {
            return Ok(false);
        };
        self.sync_mounts()?;
        self.maybe_pause_mount();
        self.note(format_args!("restore {name} #{id} from the trash"));
        self.admin_until(&["trash", "restore", "--inode", &inode.to_string()], || self.exists(name))?;
        self.tree.link(name, id);
        let via = self.via();
        self.verify(via, name).map(|()| true)
    }

    /// Begins or cancels a drain.
    fn drain(&mut self) -> Result<bool> {
        if self.drained.is_some() {
            return self.end_drain().map(|()| true);
        }
        let server = self.servers[self.random.index(self.servers.len())].clone();
        self.note(format_args!("drain {server}"));
        self.admin(&["server", "drain", &server, "--force"])?;
        self.drained = Some(server);
        Ok(true)
    }

    pub(super) fn end_drain(&mut self) -> Result<()> {
        let Some(server) = self.drained.take() else { return Ok(()) };
        self.note(format_args!("cancel the drain of {server}"));
        self.admin(&["server", "drain", &server, "--undo"]).map(drop)
    }

    /// Another program takes or frees space on a server, so that the leader moves copies.
    fn unbalance(&mut self) -> Result<bool> {
        let server = format!("chunkserver-{}", 2 + self.random.below(3));
        self.note(format_args!("change the free space of {server}"));
        let ballast = self.setup.data.join(server).join("disk/other-program");
        if fs::remove_file(&ballast).is_err() {
            rustix::fs::fallocate(File::create(ballast)?, FallocateFlags::empty(), 0, BALLAST_BYTES)?;
        }
        Ok(true)
    }

    /// Upgrades a mount, or kills its worker. All open files and locks must go on working.
    fn replace_worker(&mut self, how: Element) -> Result<bool> {
        let number = self.random.index(2);
        let (supervisor, mount) =
            (self.setup.supervisors[number], self.access.mounts[number].display().to_string());
        self.note(format_args!("{how:?} of Mount({number})"));
        if how == Element::Upgrade {
            return self.admin(&["upgrade-mount", &mount]).map(|_| true);
        }
        self.sync_mounts()?;
        let worker = shell::serving(supervisor);
        // The supervisor gives up after ten workers that were short-lived.
        if worker == supervisor || self.chance(50) {
            return Ok(false);
        }
        shell::signal(worker, Signal::KILL);
        wait::until(Duration::from_secs(60), "a new worker", || {
            Ok(![worker, supervisor].contains(&shell::serving(supervisor)))
        })?;
        Ok(true)
    }

    pub(super) fn backup_file(&self) -> String {
        self.setup.data.with_extension("backup").display().to_string()
    }

    /// Takes the backup that the run will restore.
    pub(super) fn back_up(&mut self) -> Result<()> {
        self.write_unobserved()?;
        self.note("back up the metadata");
        self.admin(&["backup", "create", &self.backup_file()])?;
        self.backup = Some(Backup { tree: self.tree.clone(), writes: Vec::new() });
        Ok(())
    }
}
