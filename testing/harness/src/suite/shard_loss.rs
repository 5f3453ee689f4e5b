//! Kills or freezes any m of k+m chunkservers during a write and a read: there must be no error, the data must be right, and every
//! shard must be rebuilt. With one more server dead, a read must fail in time, and work again when one returns.
//!
//! The default run kills one random pair of 4+2. `--full` tries every pair, and random sets for the other predefined codes.

mod costs;
mod stalled;

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::erasure_coding::{begin_shards, encode_only_directly, info, read_direct};
use super::{Context, Outcome};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(90);
const CODES: [(u32, u32); 4] = [(4, 2), (8, 3), (8, 4), (16, 4)];
/// Larger than the read-ahead, and ends mid-stripe.
const LENGTH: usize = 17_000_001;
/// Bytes written before the servers are killed.
const WRITTEN_BEFORE: usize = 12 << 20;
/// Bytes read before the servers are killed.
const BEFORE: usize = 2 << 20;

/// How servers fail. A frozen one refuses no connection, like a machine without power.
#[derive(Clone, Copy)]
enum Failure {
    Killed,
    Frozen,
}

/// A cluster with one server per shard, and the content of all its files.
struct Coded {
    cluster: Cluster,
    code: (u32, u32),
    content: Vec<u8>,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("shard_loss: seed {seed}");
    let mut random = Random::seeded(seed);
    costs::costs(context.options(), &mut random)?;
    stalled::writers(context.options(), &mut random)?;
    for code @ (data, parity) in CODES.into_iter().take(context.scale(1, CODES.len())) {
        let options = Options { chunkservers: data + parity, ..context.options() };
        let mut coded = Coded::start(&options, code, random.bytes(LENGTH))?;
        let mut losses = subsets(data + parity, parity);
        if code != CODES[0] || !context.full {
            let rounds = 0..context.rounds.unwrap_or(1);
            losses = rounds.map(|_| losses[random.index(losses.len())].clone()).collect();
        }
        for (round, dead) in losses.iter().enumerate() {
            coded
                .lose(round, dead, Failure::Killed)
                .with_context(|| format!("{data}+{parity} without {dead:?}, seed {seed}"))?;
        }
        let frozen = &losses[0];
        coded
            .lose(losses.len(), frozen, Failure::Frozen)
            .with_context(|| format!("{data}+{parity} with {frozen:?} frozen, seed {seed}"))?;
        coded.lose_too_many().with_context(|| format!("{data}+{parity} with one more dead"))?;
        println!(
            "shard_loss: {data}+{parity}: {} sets of {parity} servers killed, one frozen, and one of {} killed",
            losses.len(),
            parity + 1
        );
        coded.cluster.kill_all();
        fs::remove_dir_all(&options.data)?;
    }
    Ok(Outcome::Passed)
}

/// Every choice of `count` of so many chunkservers.
fn subsets(servers: u32, count: u32) -> Vec<Vec<String>> {
    let names = |bits: u32| (0..servers).filter(|at| bits >> at & 1 == 1).map(name).collect();
    (0..1_u32 << servers).filter(|bits| bits.count_ones() == count).map(names).collect()
}

fn name(index: u32) -> String {
    format!("chunkserver-{}", index + 1)
}

impl Coded {
    /// Starts the cluster and writes the file `0`. Nothing is encoded later, so all shards were written directly.
    fn start(options: &Options, code: (u32, u32), content: Vec<u8>) -> Result<Self> {
        let mut cluster = Cluster::start(options)?;
        let class = format!("EC{}+{}", code.0, code.1);
        encode_only_directly(&mut cluster)?;
        shell::stdout(cluster.mooseng(&["file", "class", "--set", &class]).arg(&options.mount))?;
        fs::write(options.mount.join("0"), &content)?;
        let coded = Self { cluster, code, content };
        coded.await_all_shards(&options.mount.join("0"))?;
        Ok(coded)
    }

    /// Fails servers while the next file is written and the last round's file, whose lost shards were rebuilt, is read.
    fn lose(&mut self, round: usize, dead: &[String], failure: Failure) -> Result<()> {
        let [old, new] = [round, round + 1].map(|number| self.cluster.mount_point().join(number.to_string()));
        let disk = self.cluster.data().join(&dead[0]).join("disk");
        let mut reader = File::options().read(true).custom_flags(libc::O_DIRECT).open(old)?;
        let (mut writer, mut seen) = (File::create(&new)?, vec![0; LENGTH]);
        begin_shards(&mut writer, &self.content[..WRITTEN_BEFORE], &disk, self.code.0)?;
        reader.read_exact(&mut seen[..BEFORE])?;
        for server in dead {
            match failure {
                Failure::Killed => self.cluster.kill(server)?,
                Failure::Frozen => shell::signal(self.cluster.pid(server)?, Signal::STOP),
            }
        }
        let rest = self.content[WRITTEN_BEFORE..].to_vec();
        let writing = std::thread::spawn(move || writer.write_all(&rest).and_then(|()| writer.sync_all()));
        wait::until(LIMIT, "the writer to finish", || Ok(writing.is_finished()))?;
        writing.join().ok().context("the writer panicked")?.context("write")?;
        reader.read_exact(&mut seen[BEFORE..]).context("read")?;
        drop(reader);
        ensure!(
            seen == self.content && read_direct(&new)? == self.content,
            "data differs from what was written"
        );
        for server in dead {
            match failure {
                Failure::Killed => self.cluster.restart(server)?,
                Failure::Frozen => shell::signal(self.cluster.pid(server)?, Signal::CONT),
            }
        }
        self.await_all_shards(&new)
    }

    fn lose_too_many(&mut self) -> Result<()> {
        let [lost, small] = ["1", "small"].map(|name| self.cluster.mount_point().join(name));
        self.cluster.remount_with("retry_ms", "2000")?;
        (0..=self.code.1).try_for_each(|index| self.cluster.kill(&name(index)))?;
        let read = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(&lost)?
            .read_exact(&mut vec![0; BEFORE]);
        ensure!(
            read.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EIO)),
            "a read gives {read:?}"
        );
        fs::write(&small, "unhurt")?;
        ensure!(
            fs::read(&small)? == b"unhurt" && fs::metadata(&lost)?.len() == LENGTH as u64,
            "unrelated data or metadata is affected"
        );
        self.cluster.restart(&name(0))?;
        wait::until(LIMIT, "the file to be readable", || Ok(read_direct(&lost).is_ok()))?;
        ensure!(read_direct(&lost)? == self.content, "data differs after the server returned");
        Ok(())
    }

    fn await_all_shards(&self, path: &Path) -> Result<()> {
        let waited = wait::until(LIMIT, "all shards", || {
            Ok(info(&self.cluster, path)?.is_coded(self.code.0, self.code.1))
        });
        waited.with_context(|| format!("{:?}", info(&self.cluster, path)))
    }
}
