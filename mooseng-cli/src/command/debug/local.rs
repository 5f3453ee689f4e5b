//! Collects this machine's configuration, logs and process states. It never reads a key file or enters a mount.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use super::Bundle;
use crate::layout::LAYOUT_FILE;
use crate::machine::Machine;
use crate::output;

/// The size of the tail that is taken of each file.
const TAIL_BYTES: u64 = 1 << 20;
/// The most entries taken from one directory.
const ENTRIES_MAX: usize = 256;
const SYSTEM_FILES: [&str; 7] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/diskstats",
    "/proc/net/dev",
];

/// Adds the files of the cluster of `up` in `data`, or else those of the installed node.
pub(super) fn collect(bundle: &mut Bundle, data: Option<&Path>, machine: &Machine) {
    let with_extension = |dir: &Path, extension: &'static str| {
        let is_wanted = move |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
        entries(dir).filter(is_wanted).take(ENTRIES_MAX).collect::<Vec<_>>()
    };
    let log_dir = match data {
        Some(data) => data.join("log"),
        None => machine.log_dir(),
    };
    for log in with_extension(&log_dir, "log") {
        add(bundle, format!("logs/{}", name(&log)), &log);
    }
    let configs = match data {
        Some(data) => vec![data.join(LAYOUT_FILE)],
        None => with_extension(&machine.config_dir(), "toml"),
    };
    for config in configs {
        add(bundle, format!("config/{}", name(&config)), &config);
    }
    // The nodes' directories are taken from the layout. A search of `data` could enter a mount point there, and hang.
    let layout = data.and_then(|data| Some((data, crate::layout::Layout::load(data).ok()??)));
    if let Some((data, layout)) = layout {
        let mounts = layout.mounts(data).into_iter().map(|mount| mount.name);
        for node in
            layout.masters.iter().chain(&layout.chunkservers).map(|daemon| daemon.name.clone()).chain(mounts)
        {
            let config = crate::layout::config_path(data, &node);
            add(bundle, format!("config/{}.toml", name(Path::new(&node))), &config);
        }
    }
    for path in SYSTEM_FILES.map(Path::new) {
        add(bundle, format!("system/{}", name(path)), path);
    }
    bundle.add("system/mounts".into(), mounts().as_bytes());
    bundle.add("system/processes".into(), processes().as_bytes());
}

fn add(bundle: &mut Bundle, name: String, path: &Path) {
    match tail(path) {
        Ok(content) => bundle.add(name, &content),
        Err(error) => bundle.missed(&output::json_path(path), &error.to_string()),
    }
}

/// Reads the last whole lines of a file. A partial line could hold the rest of a secret, which the redaction would not
/// recognise as one.
fn tail(path: &Path) -> io::Result<Vec<u8>> {
    let found = fs::metadata(path)?;
    if !found.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut file = File::open(path)?;
    let mut content = Vec::new();
    let start = file.seek(SeekFrom::Start(found.len().saturating_sub(TAIL_BYTES)))?;
    file.take(TAIL_BYTES).read_to_end(&mut content)?;
    if start > 0 {
        content.drain(..content.iter().position(|byte| *byte == b'\n').map_or(content.len(), |at| at + 1));
    }
    Ok(content)
}

/// Lists the mounted disks and FUSE mounts. Other file systems may have credentials among their options.
fn mounts() -> String {
    let line = |mount: mooseng_env::mount_table::Entry| {
        format!(
            "{} {} {} {}\n",
            output::path(mount.source.as_ref()),
            output::path(&mount.point),
            mount.kind,
            mount.options
        )
    };
    let lines = mooseng_env::mount_table::read().unwrap_or_default().into_iter().map(line);
    lines.filter(|line| line.starts_with("/dev/") || line.contains("mooseng")).collect()
}

/// Describes each MooseNG process, and where its threads wait. It omits command lines and environments, which may hold
/// secrets.
fn processes() -> String {
    let read = |dir: &Path, name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let is_ours = |dir: &PathBuf| name(dir).parse::<u32>().is_ok() && read(dir, "comm").contains("mooseng");
    let describe = |process: PathBuf| {
        let thread =
            |dir: PathBuf| format!("{} {} {}\n", name(&dir), read(&dir, "comm").trim(), read(&dir, "wchan"));
        let threads: String = entries(&process.join("task")).take(ENTRIES_MAX).map(thread).collect();
        format!("{}{}{threads}\n", read(&process, "status"), read(&process, "limits"))
    };
    entries(Path::new("/proc")).filter(is_ours).take(ENTRIES_MAX).map(describe).collect()
}

/// Lists a directory. One that cannot be read counts as empty, and unreadable entries are skipped.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn name(path: &Path) -> String {
    output::path(Path::new(path.file_name().unwrap_or_default()))
}
