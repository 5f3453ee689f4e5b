//! What must hold at the end of a run: after a restore, after the loss of disks, and once everything is removed.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::OFlags;
use rustix::io::Errno;
use serde_json::Value;

use super::access::{AUDITOR, TOP};
use super::run::Run;
use super::state::{self, Backup, Id, Object};
use super::swarm::Element;
use crate::chunks::Chunks;
use crate::suite::differential::{Bits, Kernel, System as _};
use crate::wait;

/// The time for the restarted servers to report what they lack.
const REPORT_LIMIT: Duration = Duration::from_secs(20);
const SETTLE_LIMIT: Duration = Duration::from_secs(80);

/// What a file's windows hold, each with its offset.
type Contents = Result<Vec<(u64, Vec<u8>)>, Errno>;

fn difference(object: &Object, read: &[(u64, Vec<u8>)]) -> Option<String> {
    let compare = |(range, (offset, read)): (std::ops::Range<u64>, &(u64, Vec<u8>))| {
        state::difference(*offset, &object.content.read(*offset, range.end - offset), read)
    };
    object.windows().into_iter().zip(read).find_map(compare)
}

impl Run<'_> {
    fn json(&self, words: &[&str]) -> Result<Value> {
        let done = self.mooseng(&[words, &["--json"]].concat())?;
        serde_json::from_str(&done.stdout).with_context(|| format!("{words:?} printed {}", done.stderr))
    }

    /// Waits until the chunks of killed writers have their final versions. Only those can be read from another cell.
    pub(super) fn await_reconciled(&self) -> Result<()> {
        self.note("wait for the chunks in doubt");
        wait::until(SETTLE_LIMIT, "the chunks in doubt to be reconciled", || {
            let chunks: Chunks = serde_json::from_str(&self.admin(&["chunk", "matrix", "--json"])?)?;
            // The leader counts a chunk as in doubt only some seconds after its row has changed.
            Ok(chunks.is_settled() && chunks.count("in-doubt") == 0)
        })
    }

    /// Reads files through the auditor's mount, all at once, since each lost one takes some seconds.
    fn read_all(&self, files: &[(&String, &Object)]) -> Vec<Contents> {
        let read = |path: String, object: &Object| {
            let file = Kernel.open(&path, OFlags::RDONLY, Bits(0))?;
            object
                .windows()
                .into_iter()
                .map(|it| Ok((it.start, Kernel.read(&file, it.start, it.end - it.start)?)))
                .collect()
        };
        std::thread::scope(|scope| {
            let paths = files.iter().map(|(path, object)| (self.access.path(AUDITOR, path), *object));
            let threads: Vec<_> =
                paths.map(|(path, object)| scope.spawn(move || read(path, object))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap_or(Err(Errno::PROTO))).collect()
        })
    }

    /// Compares a restored cluster with the backup and the report, and then confirms the restore.
    pub(super) fn check_restore(&mut self) -> Result<()> {
        let backup = self.backup.take().context("no backup")?;
        self.note("read all restored files, during the search");
        let files: Vec<_> =
            backup.tree.names.iter().map(|(path, id)| (path, &backup.tree.objects[*id])).collect();
        let early = self.read_all(&files);
        self.note("read the report of the restore");
        let report = self.json(&["cluster", "restore-report", "--timeout", "40s"])?;
        if report["complete"] != true {
            self.finding(format_args!("restore, endless report: {report}"));
        }
        let entries = report["files"].as_array().into_iter().flatten();
        let listed: BTreeSet<u64> = entries.filter_map(|entry| entry["inode"].as_u64()).collect();
        self.note("read all restored files again");
        let reads = early.into_iter().chain(self.read_all(&files));
        for ((path, id), read) in backup.tree.names.iter().cycle().zip(reads) {
            let inode = Kernel
                .inode(&self.access.path(AUDITOR, path))
                .with_context(|| format!("restore, lost name: {path}"))?;
            if let Some(wrong) = self.judge_restored(&backup, *id, &read, listed.contains(&inode)) {
                self.finding(format_args!("restore, {wrong}, {path} #{id}"));
            }
        }
        for (directory, names) in &backup.tree.crowds {
            let entries = fs::read_dir(self.access.path(AUDITOR, directory))?;
            let found = entries
                .map(|it| Ok(it?.file_name().to_string_lossy().into_owned()))
                .collect::<Result<BTreeSet<_>>>()?;
            ensure!(found == *names, "restore, wrong listing: {directory} has {} names", found.len());
        }
        self.tree = backup.tree;
        self.admin(&["cluster", "confirm-restore", "--yes"]).map(drop)
    }

    fn judge_restored(&self, backup: &Backup, id: Id, read: &Contents, is_listed: bool) -> Option<String> {
        let object = &backup.tree.objects[id];
        let wrong = read
            .as_ref()
            .map_or_else(|error| Some(format!("error: {error}")), |read| difference(object, read))?;
        let foreign =
            read.iter().flatten().find_map(|(offset, bytes)| backup.foreign_byte(id, *offset, bytes));
        match foreign {
            _ if self.tree.objects[id].changes == object.changes => Some(format!("unchanged file, {wrong}")),
            Some(offset) => Some(format!("another file's bytes: at {offset}")),
            None if wrong.starts_with("wrong length") && !is_listed => Some(wrong),
            None if read.as_ref().is_err_and(|error| *error != Errno::IO) => Some(wrong),
            None => (!is_listed).then(|| format!("not in the report: {wrong}")),
        }
    }

    /// Lists the tree and changes names in it, which needs neither the dead mounts nor any chunkserver.
    pub(super) fn check_names(&self) -> Result<()> {
        self.note("list, create, rename and remove");
        for entry in fs::read_dir(self.access.path(AUDITOR, ""))? {
            entry?.metadata().context("loss, listing")?;
        }
        let [old, new] = ["old", "new"].map(|name| self.access.path(AUDITOR, name));
        fs::write(&old, "inline")?;
        fs::rename(&old, &new).and_then(|()| fs::remove_file(&new)).context("loss, names")
    }

    /// After the loss of some servers' disks, each file is whole, or gives `EIO` and is known to be damaged.
    pub(super) fn check_loss(&mut self, lost_servers: usize) -> Result<()> {
        self.check_names()?;
        self.note("read all files after the loss");
        let files: Vec<_> =
            self.tree.names.iter().map(|(path, id)| (path, &self.tree.objects[*id])).collect();
        for ((path, object), read) in files.iter().zip(self.read_all(&files)) {
            let (local, id) = (self.access.path(AUDITOR, path), self.tree.names[*path]);
            let wrong = match read {
                Ok(read) => difference(object, &read),
                Err(Errno::IO) if lost_servers > 1 => {
                    self.mooseng(&["file", "repair", "--dry-run", &local])?;
                    let is_named = || Ok(!self.mooseng(&["file", "check", &local])?.status.success());
                    wait::until(REPORT_LIMIT, "`file check`", is_named)
                        .err()
                        .map(|error| format!("EIO of a healthy file: {error}"))
                }
                Err(error) => Some(format!("error: {error}")),
            };
            wrong.into_iter().for_each(|wrong| self.finding(format_args!("loss, {wrong}, {path} #{id}")));
        }
        Ok(())
    }

    /// Removes all snapshots and files through the auditor's mount, or with a mirror through that of the primary.
    pub(super) fn remove_everything(&mut self) -> Result<()> {
        self.note("remove everything");
        for name in &self.tree.snapshots {
            self.admin(&["snapshot", "remove", &format!("/{TOP}"), name])?;
        }
        let via = if self.has(Element::Mirror) { self.mount() } else { AUDITOR };
        for entry in fs::read_dir(self.access.path(via, ""))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())
            } else {
                fs::remove_file(entry.path())
            }?;
        }
        Ok(self.access.sync_names(via, "")?)
    }

    /// Waits until the masters have no chunk.
    pub(super) fn await_space(&self) -> Result<()> {
        let (mut status, cell) =
            (Value::Null, format!("/{}", if self.has(Element::Mirror) { TOP } else { "" }));
        let waited = wait::until(SETTLE_LIMIT, "no chunk to be left", || {
            self.has(Element::Trash)
                .then(|| self.mooseng(&["trash", "purge", &format!("/{TOP}")]))
                .transpose()?;
            status = self.json(&["cluster", "status", "--cell", &cell])?;
            Ok(status["chunks"] == 0 || wait::sleep(Duration::from_millis(500)).is_err())
        });
        waited.with_context(|| {
            format!("space does not return: {} chunks, {} orphans", status["chunks"], status["orphans"])
        })?;
        self.admin(&["fsck"]).map(drop)
    }
}
