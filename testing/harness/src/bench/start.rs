//! `bench --suite start`: measures the startup time and memory of a chunkserver with many small copies on one disk.
//!
//! The copies are generated directly: sidecars as in `docs/formats/chunk-file.md`, and sparse data files. No master
//! runs, since it would discard copies of unknown chunks.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use super::usage::{self, Memory};
use super::{BenchArgs, drop_caches};
use crate::{shell, wait};

const START_LIMIT: Duration = Duration::from_secs(1800);
const STOP_LIMIT: Duration = Duration::from_secs(60);
/// The server's log message after it has scanned its disks.
const SERVING: &str = "serving";
/// Not secret: the server lives for one run on 127.0.0.1.
const KEY: &str = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";
const CLUSTER: [u8; 16] = [0xc0; 16];
const COPY_BYTES: u32 = 8192;
const HEADER_BYTES: usize = 512;
const SIDECAR_BYTES: u64 = 8192;

/// A standalone chunkserver, stopped on drop.
struct Server {
    binary: PathBuf,
    scratch: PathBuf,
    running: Option<Child>,
}

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = match &args.against {
        Some(binary) => binary.clone(),
        None => args.binary(root)?,
    };
    let mut server = Server { binary, scratch: scratch.to_owned(), running: None };
    server.configure(args.port_base)?;
    server.start()?;
    server.end(Signal::TERM)?;
    let copies = if args.tiny { args.files() / 100 } else { args.files() };
    let started = Instant::now();
    (1..=copies).try_for_each(|chunk| make(&server.disk(), chunk))?;
    rustix::fs::sync();
    println!("{copies} copies of {COPY_BYTES} bytes created in {:.0} s", started.elapsed().as_secs_f64());
    // The server has no chunk catalogue until its first scan.
    let first = server.start()?;
    server.end(Signal::TERM)?;
    println!("the first time it serves after {:.2} s", first.as_secs_f64());
    for round in 1..=args.runs {
        for (end, signal) in [("a stop", Signal::TERM), ("a kill -9", Signal::KILL)] {
            server.start()?;
            server.end(signal)?;
            for (caches, is_cold) in [("cold", true), ("warm", false)] {
                if is_cold {
                    drop_caches();
                }
                let time = server.start()?;
                let memory: f64 =
                    usage::each_mib(&server.pids(), Memory::Peak).iter().map(|(_, mib)| mib).sum();
                server.end(signal)?;
                let time = time.as_secs_f64();
                println!("round {round}, after {end}, {caches}: serves after {time:.2} s, {memory:.0} MiB");
            }
        }
    }
    Ok(())
}

impl Server {
    fn disk(&self) -> PathBuf {
        self.scratch.join("disk")
    }

    fn log(&self) -> PathBuf {
        self.scratch.join("log")
    }

    fn pids(&self) -> Vec<u32> {
        self.running.iter().map(Child::id).collect()
    }

    fn configure(&self, port: u16) -> Result<()> {
        let (key, data) = (self.scratch.join("cluster.key"), self.scratch.join("data"));
        fs::write(&key, KEY)?;
        fs::create_dir(self.disk())?;
        let cluster = crate::tree::hex(&CLUSTER);
        let text = format!(
            "data = {data:?}\ndisks = [{:?}]\nkey_file = {key:?}\ncluster_id = {cluster:?}\n\
             listen = \"127.0.0.1:{port}\"\nmasters = [\"127.0.0.1:{}\"]\nreserve_bytes = 0\nscrub_days = 0\n",
            self.disk(),
            port + 1
        );
        fs::write(self.scratch.join("config.toml"), text).context("write a configuration")
    }

    /// Starts the server and returns the time until it serves.
    fn start(&mut self) -> Result<Duration> {
        let log = File::create(self.log())?;
        let mut command = Command::new(&self.binary);
        command.args(["daemon", "chunkserver", "--config"]).arg(self.scratch.join("config.toml"));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let started = Instant::now();
        let child = self.running.insert(command.spawn().context("start the chunkserver")?);
        let log = self.scratch.join("log");
        wait::until(START_LIMIT, "the chunkserver to serve", || {
            let output = fs::read_to_string(&log)?;
            if !output.contains(SERVING) && child.try_wait()?.is_some() {
                bail!("the chunkserver has ended: {}", shell::tail(&output));
            }
            Ok(output.contains(SERVING))
        })?;
        Ok(started.elapsed())
    }

    fn end(&mut self, signal: Signal) -> Result<()> {
        self.pids().into_iter().for_each(|pid| shell::signal(pid, signal));
        wait::until(STOP_LIMIT, "the chunkserver to stop", || {
            self.running.take_if(|child| !matches!(child.try_wait(), Ok(None)));
            Ok(self.running.is_none())
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.running.take() {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

/// Creates both files of a full copy.
fn make(disk: &Path, chunk: u64) -> Result<()> {
    wait::check_interrupt()?;
    let path = disk.join(format!("{:02x}/{chunk:016x}", chunk & 0xff));
    let mut meta = File::create(path.with_extension("meta"))?;
    meta.write_all(&header(chunk))?;
    meta.set_len(SIDECAR_BYTES)?;
    Ok(File::create(path.with_extension("data"))?.set_len(COPY_BYTES.into())?)
}

/// Returns the first sector of the sidecar of a clean full copy.
fn header(chunk: u64) -> [u8; HEADER_BYTES] {
    let mut sector = [0; HEADER_BYTES];
    let mut put = |at: usize, bytes: &[u8]| sector[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, b"MNGCHUNK");
    put(8, &1_u16.to_le_bytes());
    put(16, &chunk.to_le_bytes());
    put(24, &1_u32.to_le_bytes());
    put(28, &COPY_BYTES.to_le_bytes());
    put(32, &CLUSTER);
    let crc = crc32c::crc32c(&sector[..HEADER_BYTES - 4]);
    sector[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
    sector
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_copy_has_data_file_and_sidecar() {
        let disk = tempfile::tempdir().unwrap();
        fs::create_dir(disk.path().join("2c")).unwrap();
        make(disk.path(), 300).unwrap();
        let meta = fs::read(disk.path().join("2c/000000000000012c.meta")).unwrap();
        assert_eq!((meta.len(), &meta[..HEADER_BYTES]), (8192, &header(300)[..]));
        assert_eq!(fs::metadata(disk.path().join("2c/000000000000012c.data")).unwrap().len(), 8192);
    }
}
