//! The optional log of requests, with one JSON object on each line.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use anyhow::Context as _;
use serde::Serialize;

const QUEUE_MAX: usize = 8192;

/// A finished request. It omits the query, which may be a signature.
#[derive(Serialize)]
pub(crate) struct Entry {
    pub(crate) time: String,
    pub(crate) request_id: String,
    pub(crate) client: IpAddr,
    pub(crate) access_key: Option<String>,
    pub(crate) method: String,
    pub(crate) operation: Option<&'static str>,
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// Absent if the client has left before the response.
    pub(crate) status: Option<u16>,
    pub(crate) sent_bytes: u64,
    pub(crate) duration_ms: u64,
}

/// The queue of the thread that writes the log. `None` ends that thread.
#[derive(Clone)]
pub(crate) struct AccessLog(SyncSender<Option<Entry>>);

fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o640).open(path)
}

impl AccessLog {
    pub(crate) fn start(path: &Path) -> anyhow::Result<(Self, JoinHandle<()>)> {
        let file = open(path).with_context(|| format!("cannot open the access_log {}", path.display()))?;
        let (sender, entries) = sync_channel(QUEUE_MAX);
        let path = path.to_owned();
        let writer = move || Writer { path, file }.run(&entries);
        Ok((Self(sender), std::thread::Builder::new().name("s3-log".into()).spawn(writer)?))
    }

    /// Returns `false` if the entry is dropped, because the disk is behind.
    pub(crate) fn add(&self, entry: Entry) -> bool {
        self.0.try_send(Some(entry)).is_ok()
    }

    /// Has the thread write what is queued, and end. Returns `false` if the queue is full.
    pub(crate) fn end(&self) -> bool {
        self.0.try_send(None).is_ok()
    }
}

struct Writer {
    path: PathBuf,
    file: File,
}

impl Writer {
    fn run(mut self, entries: &Receiver<Option<Entry>>) {
        let mut has_failed = false;
        while let Ok(first) = entries.recv() {
            let batch: Vec<_> = [first].into_iter().chain(entries.try_iter().take(QUEUE_MAX)).collect();
            let written = self.write(batch.iter().flatten());
            if let Err(error) = &written
                && !has_failed
            {
                tracing::warn!(%error, "failed to write the access log; entries are lost until that succeeds");
            }
            has_failed = written.is_err();
            if batch.iter().any(Option::is_none) {
                return;
            }
        }
    }

    fn write<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) -> io::Result<()> {
        let mut lines = Vec::new();
        for entry in entries {
            serde_json::to_writer(&mut lines, entry)?;
            lines.push(b'\n');
        }
        let is_rotated =
            fs::metadata(&self.path).ok().map(|metadata| metadata.ino()) != Some(self.file.metadata()?.ino());
        if is_rotated {
            self.file = open(&self.path)?;
        }
        self.file.write_all(&lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str) -> Entry {
        Entry {
            time: String::new(),
            request_id: String::new(),
            client: [127, 0, 0, 1].into(),
            access_key: None,
            method: "GET".into(),
            operation: None,
            bucket: String::new(),
            key: key.into(),
            status: Some(200),
            sent_bytes: 0,
            duration_ms: 0,
        }
    }

    #[test]
    fn log_follows_a_rotation_and_keeps_keys_on_one_line() {
        let directory = tempfile::tempdir().unwrap();
        let [path, rotated] = ["log", "log.1"].map(|name| directory.path().join(name));
        let mut writer = Writer { file: open(&path).unwrap(), path: path.clone() };
        writer.write([entry("a\n\u{1b}[2J")].iter()).unwrap();
        fs::rename(&path, &rotated).unwrap();
        writer.write([entry("new")].iter()).unwrap();
        let [new, old] = [path, rotated].map(|path| fs::read_to_string(path).unwrap());
        assert!(old.lines().count() == 1 && !old.contains('\u{1b}') && new.contains(r#""key":"new""#));
    }
}
