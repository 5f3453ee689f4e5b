//! `copy_file_range` between replicated and erasure-coded files: the data bypasses the mount, and a second mount reads
//! the right content, also when a chunkserver dies or freezes.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;
use rustix::process::{Signal, Uid};

use super::{Context, Outcome, erasure_coding, prometheus};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(120);
const MIB: usize = 1 << 20;
const CHUNK: usize = 64 * MIB;
const CLASSES: [&str; 2] = ["plain", "coded"];
/// The leader voids all write tokens within this time after a copy has shared chunks.
const VOIDING: Duration = Duration::from_secs(6);
/// The mount reads the eight pieces that were in flight when their token was voided, and writes them with parity.
const VOIDED_BYTES: usize = (8 + 12) * MIB;

/// How the data of a copy bypasses the mount.
#[derive(Clone, Copy)]
enum Way {
    Shared,
    OnServers,
}

impl Way {
    fn of_whole_file(from: &str, class: &str) -> Self {
        if from == class { Self::Shared } else { Self::OnServers }
    }
}

struct Test {
    cluster: Cluster,
    other: ExtraMount,
    /// The daemons' metrics endpoints.
    endpoints: prometheus::Targets,
    /// The content of the file `source` in each class's directory.
    content: Vec<u8>,
    /// The time after which no voiding of tokens is due.
    voided_by: Mutex<Instant>,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("copy_range: seed {seed}");
    let mut options = context.options();
    (options.masters, options.chunkservers) = (1, 4);
    let mut cluster = Cluster::start(&options)?;
    // The mount keeps its endpoint when it restarts.
    cluster.set_mount_key("metrics_listen", &format!("{:?}", cluster.endpoint("mount")?))?;
    erasure_coding::encode_only_directly(&mut cluster)?;
    let other = ExtraMount::start(&cluster, "other", "")?;
    let content = Random::seeded(seed).bytes(context.scale(12, 150) * MIB + 12_345);
    let (_, endpoints) = prometheus::read_targets(&cluster.data().join("prometheus-targets.json"))?;
    let mut test = Test { cluster, other, endpoints, content, voided_by: Mutex::new(Instant::now()) };
    test.all().with_context(|| test.cluster.log_tails())?;
    Ok(Outcome::Passed)
}

/// Copies until `length` bytes are done or the source ends, and returns their number.
fn copy((source, from): (&File, usize), (target, to): (&File, usize), length: usize) -> Result<usize> {
    let (mut from, mut to, mut done) = (from as u64, to as u64, 0);
    while done < length {
        match rustix::fs::copy_file_range(source, Some(&mut from), target, Some(&mut to), length - done)? {
            0 => break,
            more => done += more,
        }
    }
    Ok(done)
}

fn create(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).create_new(true).open(path)?)
}

impl Test {
    fn all(&mut self) -> Result<()> {
        for class in CLASSES {
            fs::create_dir(self.path(class))?;
        }
        let coded = self.path("coded").display().to_string();
        for words in [
            &["class", "create", "coded", "--keep", "@2+1"][..],
            &["file", "class", "--set", "coded", &coded],
        ] {
            shell::stdout(&mut self.cluster.mooseng(words))?;
        }
        for class in CLASSES {
            fs::write(self.path(&format!("{class}/source")), &self.content)?;
        }
        self.voided_token()?;
        self.open_target()?;
        for class in CLASSES {
            self.whole_files(class).with_context(|| format!("whole files into {class}"))?;
            self.ranges(class).with_context(|| format!("ranges in {class}"))?;
            for from in CLASSES {
                self.holes(from, class).with_context(|| format!("holes from {from} in {class}"))?;
            }
        }
        self.small_files()?;
        self.set_uid()?;
        for (class, signal) in [("plain", Signal::KILL), ("coded", Signal::KILL), ("plain", Signal::STOP)] {
            self.fault(class, signal).with_context(|| format!("{signal:?} during a copy into {class}"))?;
        }
        shell::stdout(&mut self.cluster.mooseng(&["fsck"])).map(drop)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.mount_point().join(name)
    }

    fn metric(&self, daemon: &str, name: &str) -> Result<usize> {
        let (_, text) = prometheus::get(&self.endpoints[daemon], "/metrics")?;
        let value = text.lines().find_map(|line| line.strip_prefix(name));
        Ok(value.with_context(|| format!("{daemon} has no {name}"))?.trim().parse()?)
    }

    /// Returns the chunk data that the first mount has read and sent.
    fn moved(&self) -> Result<usize> {
        let read = self.metric("mount", "mooseng_mount_read_bytes_total")?;
        Ok(read + self.metric("mount", "mooseng_mount_written_bytes_total")?)
    }

    /// Runs `work`, during which the mount may move less than `limit` bytes.
    fn bypassing<T>(&self, way: Way, limit: usize, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let before = self.moved()?;
        let result = match way {
            Way::Shared => work().inspect(|_| *self.voided_by.lock() = Instant::now() + VOIDING)?,
            Way::OnServers => {
                wait::sleep(self.voided_by.lock().saturating_duration_since(Instant::now()))?;
                work()?
            }
        };
        let moved = self.moved()? - before;
        ensure!(moved < limit, "{moved} bytes passed through the mount, expected fewer than {limit}");
        Ok(result)
    }

    fn expect(&self, name: &str, content: &[u8]) -> Result<()> {
        for mount in [self.other.point(), self.cluster.mount_point()] {
            let path = mount.join(name);
            ensure!(fs::read(&path)? == content, "{} has wrong content", path.display());
        }
        Ok(())
    }

    /// Only the tail of a file passes through the mount, and a coded class gets shards at once.
    fn whole_files(&self, class: &str) -> Result<()> {
        for from in CLASSES {
            let name = format!("{class}/from-{from}");
            let work = || Ok(fs::copy(self.path(&format!("{from}/source")), self.path(&name))?);
            self.bypassing(Way::of_whole_file(from, class), MIB, work)?;
            self.expect(&name, &self.content)?;
            // The servers report new shards a moment later. Nothing is encoded in the background.
            wait::until(LIMIT, &format!("{name} to be stored as its class says"), || {
                Ok(erasure_coding::info(&self.cluster, &self.path(&name))?.is_coded(2, 1)
                    == (class == "coded"))
            })?;
        }
        Ok(())
    }

    /// The cluster's first clone voids the token of a copy in progress at once. The servers then continue the copy.
    fn voided_token(&self) -> Result<()> {
        let (source, target) = (File::open(self.path("plain/source"))?, create(&self.path("coded/voided"))?);
        self.bypassing(Way::OnServers, VOIDED_BYTES + MIB, || {
            copy((&source, 0), (&target, 0), MIB)?;
            fs::copy(self.path("plain/source"), self.path("plain/clone"))?;
            copy((&source, MIB), (&target, MIB), self.content.len())
        })?;
        drop(target);
        self.expect("coded/voided", &self.content)
    }

    /// A file that was empty, and so counted as inline, has its shared chunks before it is opened again.
    fn open_target(&self) -> Result<()> {
        let (source, target) = (File::open(self.path("plain/source"))?, create(&self.path("plain/open"))?);
        let (mut expected, mut seen) = (self.content.clone(), vec![0; MIB]);
        self.bypassing(Way::Shared, 1, || copy((&source, 0), (&target, 0), expected.len()))?;
        target.read_exact_at(&mut seen, 0)?;
        ensure!(expected.starts_with(&seen), "the open destination of a copy has wrong content");
        expected[..3].copy_from_slice(b"new");
        target.write_all_at(b"new", 0)?;
        drop(target);
        self.expect("plain/open", &expected).and(self.expect("plain/source", &self.content))
    }

    /// Overwrites a file, which makes a patch in a coded class, while both mounts have its pages.
    fn ranges(&self, class: &str) -> Result<()> {
        let (name, mut expected) = (format!("{class}/from-plain"), self.content.clone());
        let source = File::open(self.path("coded/source"))?;
        let target = File::options().read(true).write(true).open(self.path(&name))?;
        let reader = File::open(self.other.point().join(&name))?;
        // Reading to the end leaves no read-ahead in flight, which would count as copied data.
        let mut seen = vec![0; expected.len()];
        [&reader, &target].into_iter().try_for_each(|file| file.read_exact_at(&mut seen, 0))?;
        seen.truncate(8 * MIB);
        let before = target.metadata()?.modified()?;
        self.bypassing(Way::OnServers, MIB, || copy((&source, 777), (&target, MIB - 5), 4 * MIB + 10))?;
        expected[MIB - 5..][..4 * MIB + 10].copy_from_slice(&self.content[777..][..4 * MIB + 10]);
        ensure!(target.metadata()?.modified()? > before, "the modification time is unchanged");
        // Within the file, from a range with dirty, uncommitted and old data, onto one with dirty data.
        for at in [2 * MIB + 3, 8 * MIB + 1] {
            target.write_all_at(b"dirty", at as u64)?;
            expected[at..][..5].copy_from_slice(b"dirty");
        }
        copy((&target, MIB + 99), (&target, 7 * MIB), 5 * MIB)?;
        expected.copy_within(MIB + 99..6 * MIB + 99, 7 * MIB);
        target.sync_all()?;
        reader.read_exact_at(&mut seen, 0)?;
        ensure!(seen == expected[..8 * MIB], "an open file of the other mount shows old data");
        self.expect(&name, &expected)?;

        // Across a chunk boundary, beyond the source's end, into a file that was inline.
        let far = create(&self.path(&format!("{class}/far")))?;
        far.write_all_at(b"inline", 0)?;
        far.sync_all()?;
        let (from, to) = (expected.len() - 5 * MIB, CHUNK - 2 * MIB - 1);
        ensure!(copy((&target, from), (&far, to), 9 * MIB)? == 5 * MIB, "the copy missed the source's end");
        copy((&far, CHUNK - MIB / 2), (&far, MIB), 2 * MIB)?;
        drop(far);
        let far = File::open(self.other.point().join(format!("{class}/far")))?;
        ensure!(far.metadata()?.len() == (to + 5 * MIB) as u64, "wrong length");
        let moved = &expected[from + 3 * MIB / 2 + 1..][..2 * MIB];
        for (at, content) in [(0, &b"inline\0"[..]), (to, &expected[from..]), (MIB, moved)] {
            far.read_exact_at(&mut seen[..content.len()], at as u64)?;
            ensure!(seen[..content.len()] == *content, "wrong content at {at}");
        }
        Ok(())
    }

    /// Holes stay holes, in a new file and over data.
    fn holes(&self, from: &str, class: &str) -> Result<()> {
        let (sparse, mut expected) = (self.path(&format!("{from}/sparse-{class}")), vec![0; 10 * MIB]);
        let source = create(&sparse)?;
        for (at, length) in [(MIB, 2 * MIB), (5 * MIB + 70_000, 100)] {
            source.write_all_at(&self.content[..length], at as u64)?;
            expected[at..][..length].copy_from_slice(&self.content[..length]);
        }
        source.set_len(expected.len() as u64)?;
        for (name, old) in [("new", 0), ("old", 8 * MIB)] {
            let name = format!("{class}/{name}-{from}");
            fs::write(self.path(&name), &self.content[..old])?;
            let target = File::options().write(true).open(self.path(&name))?;
            let work = || copy((&source, 0), (&target, 0), expected.len());
            self.bypassing(Way::of_whole_file(from, class), MIB, work)?;
            drop(target);
            self.expect(&name, &expected)?;
            let allocated = fs::metadata(self.other.point().join(&name))?.blocks() * 512;
            ensure!(allocated < 3 * MIB as u64, "{name} has {allocated} bytes allocated");
        }
        Ok(())
    }

    /// The client copies these, and the second time the kernel.
    fn small_files(&self) -> Result<()> {
        for length in [100, 70_000] {
            fs::write(self.other.point().join(format!("small-{length}")), &self.content[..length])?;
            for round in 0..2 {
                let name = format!("small-{length}-{round}");
                fs::copy(self.path(&format!("small-{length}")), self.path(&name))?;
                self.expect(&name, &self.content[..length])?;
            }
        }
        Ok(())
    }

    /// A copy by another user clears set-user-ID, and one by root keeps it.
    fn set_uid(&self) -> Result<()> {
        if !rustix::process::geteuid().is_root() {
            crate::skip::note("set-user-ID needs root");
            return Ok(());
        }
        let (source, target) = (File::open(self.path("plain/source"))?, create(&self.path("set-uid"))?);
        target.set_permissions(Permissions::from_mode(0o4777))?;
        for (user, mode) in [(Uid::ROOT, 0o4777), (Uid::from_raw(60_001), 0o777)] {
            let work = || {
                rustix::thread::set_thread_res_uid(user, user, user)?;
                copy((&source, 0), (&target, 0), MIB)
            };
            thread::scope(|scope| scope.spawn(work).join()).map_err(|_| anyhow!("a thread panicked"))??;
            let found = target.metadata()?.mode() & 0o7777;
            ensure!(found == mode, "mode {found:o} after a copy by {user:?}, expected {mode:o}");
        }
        Ok(())
    }

    /// Sends a signal to the first server that copies for a file, while the copy is repeated at growing offsets.
    fn fault(&mut self, class: &str, signal: Signal) -> Result<()> {
        let name = format!("{class}/signal-{}", signal.as_raw());
        let (source, target) = (File::open(self.path("coded/source"))?, create(&self.path(&name))?);
        let (length, before) = (self.content.len() / MIB * MIB, self.copied()?);
        let (victim, rounds) = thread::scope(|scope| -> Result<_> {
            let (watcher, mut rounds) = (scope.spawn(|| self.signal_copier(&before, signal)), 0);
            loop {
                let is_last = watcher.is_finished();
                copy((&source, 0), (&target, rounds * length), length)?;
                rounds += 1;
                if is_last {
                    return Ok((watcher.join().map_err(|_| anyhow!("a thread panicked"))??, rounds));
                }
            }
        })?;
        target.sync_all()?;
        drop((source, target));
        if signal == Signal::STOP {
            // Whatever the server still writes must be fenced.
            shell::signal(self.cluster.pid(&victim)?, Signal::CONT);
        }
        self.expect(&name, &self.content[..length].repeat(rounds))?;
        if signal == Signal::KILL {
            self.cluster.restart_with(&victim, &[("MOOSENG_METRICS_LISTEN", &self.endpoints[&victim])])?;
        }
        let is_back = || Ok(erasure_coding::info(&self.cluster, &self.path("coded/source"))?.is_coded(2, 1));
        wait::until(LIMIT, "all shards of the source", is_back)?;
        wait::until(LIMIT, "all servers to answer", || Ok(self.copied().is_ok()))
    }

    /// Waits for a server to copy more than `before`, sends it the signal, and returns its name.
    fn signal_copier(&self, before: &[usize], signal: Signal) -> Result<String> {
        let mut found = None;
        wait::until(LIMIT, "a server to copy", || {
            found = self.copied()?.iter().zip(before).position(|(now, before)| now > before);
            Ok(found.is_some())
        })?;
        let name = format!("chunkserver-{}", found.unwrap_or_default() + 1);
        shell::signal(self.cluster.pid(&name)?, signal);
        Ok(name)
    }

    /// Returns the bytes that each chunkserver has copied.
    fn copied(&self) -> Result<Vec<usize>> {
        let of =
            |number| self.metric(&format!("chunkserver-{number}"), "mooseng_chunkserver_copied_bytes_total");
        (1..=self.cluster.chunkservers()).map(of).collect()
    }
}
