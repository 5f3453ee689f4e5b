//! Rate limits on mounts, exports, the library and the S3 gateway (docs/rate-limits.md).
//!
//! A busy machine can only make a program slower, so the steps assert that none is faster than its limit, and print how
//! close it came. The steps on blocked programs use a limit that would last for days.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;

use super::testbed::step;
use super::usage::sh;
use super::{Context, Outcome};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::random::Random;
use crate::s3::S3;
use crate::{shell, status, wait};

const LIMIT: Duration = Duration::from_secs(60);
const RATE: usize = 4 << 20;
const RATE_TEXT: &str = "4MiB/s";
/// A transfer takes five seconds, so that its first call and the initial burst are within the tolerance.
const BYTES: usize = 5 * RATE;
const TOLERANCE: f64 = 1.1;
/// A client asks for its shares with each keep-alive, and an idle one sends those this far apart.
const KEEP_ALIVE: Duration = Duration::from_millis(3600);

type Step = (&'static str, fn(&Bed) -> Result<()>);

const STEPS: &[Step] = &[
    ("bandwidth", bandwidth),
    ("requests", requests),
    ("blocked", blocked),
    ("others", others),
    ("bystander", bystander),
    ("locks", locks),
    ("replaced", replaced),
    ("descriptors", descriptors),
    ("export", export),
    ("s3", s3),
    ("failover", failover),
];

struct Bed {
    cluster: Cluster,
    scratch: PathBuf,
    /// Also the content of the file `source`.
    data: Vec<u8>,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let is_selected = context.step_filter(&STEPS.iter().map(|(name, _)| *name).collect::<Vec<_>>())?;
    let options = &Options { chunkservers: 2, ..context.options() };
    let data = Random::seeded(context.seed()).bytes(BYTES);
    let bed = Bed { cluster: Cluster::start(options)?, scratch: context.scratch.clone(), data };
    fs::write(bed.cluster.mount_point().join("source"), &bed.data)?;
    for (name, act) in STEPS.iter().filter(|(name, _)| is_selected(name)) {
        step(options, &format!("rate limits: {name}"), || act(&bed))
            .with_context(|| bed.cluster.log_tails())?;
    }
    Ok(Outcome::Passed)
}

impl Bed {
    fn set(&self, mount: &ExtraMount, rates: &[&str]) -> Result<()> {
        let point = mount.point().to_string_lossy();
        self.cluster.admin(&[&["limit", "set", "--client", &point], rates].concat()).map(drop)
    }

    /// Mounts with a limit that is set already, and so applies from the start.
    fn limited_mount(&self, name: &str, settings: &str, rates: &[&str]) -> Result<ExtraMount> {
        let first = ExtraMount::start(&self.cluster, name, settings)?;
        self.set(&first, rates)?;
        first.stop()?;
        ExtraMount::start(&self.cluster, name, settings)
    }

    /// Waits until `top` shows the mount in this state.
    fn await_state(&self, mount: &ExtraMount, state: &str) -> Result<()> {
        let point = mount.point().to_string_lossy();
        wait::until(LIMIT, &format!("top to show {point} as {state}"), || {
            let view: Value = serde_json::from_str(&self.cluster.admin(&["top", "--once", "--json"])?)?;
            let is_shown = |client: &Value| {
                client["name"].as_str().is_some_and(|name| name.trim().ends_with(&*point))
                    && client["limit_state"] == state
            };
            Ok(view["clients"].as_array().into_iter().flatten().any(is_shown))
        })
    }

    fn write(&self, path: &Path) -> Result<()> {
        let file = File::create(path)?;
        for (number, piece) in self.data.chunks(128 << 10).enumerate() {
            file.write_all_at(piece, (number << 17) as u64)?;
        }
        Ok(file.sync_all()?)
    }

    fn check(&self, found: &[u8]) -> Result<()> {
        ensure!(found == self.data, "the content differs");
        Ok(())
    }
}

/// Runs work that takes `seconds` at the limit, and fails if it was too fast.
fn at_limit(what: &str, seconds: f64, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    work().with_context(|| what.to_owned())?;
    let ratio = seconds / started.elapsed().as_secs_f64();
    println!("{what}: {:.0}% of the limit", 100.0 * ratio);
    ensure!(ratio <= TOLERANCE, "{what} has exceeded the limit");
    Ok(())
}

fn transfer(what: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    at_limit(what, (BYTES / RATE) as f64, work)
}

fn in_parallel(one: impl FnOnce() -> Result<()> + Send, other: impl FnOnce() -> Result<()>) -> Result<()> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(one);
        other()?;
        thread.join().map_err(|_| anyhow!("a thread has panicked"))?
    })
}

/// A shell script that is killed when this is dropped.
struct Program(Child);

impl Program {
    fn start(directory: &Path, script: &str) -> Result<Self> {
        Ok(Self(Command::new("bash").args(["-euc", script]).current_dir(directory).spawn()?))
    }

    fn await_end(&mut self) -> Result<bool> {
        wait::until(LIMIT, "a program to end", || Ok(self.0.try_wait()?.is_some()))?;
        Ok(self.0.wait()?.success())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.0.kill().ok();
    }
}

/// The chunkservers are on this machine, so the reads are short-circuit reads.
fn bandwidth(bed: &Bed) -> Result<()> {
    let mount = bed.limited_mount("bandwidth", "", &["--bandwidth", RATE_TEXT])?;
    let exclusive = bed.limited_mount("exclusive", EXCLUSIVE, &["--write", RATE_TEXT])?;
    let source = mount.point().join("source");
    in_parallel(
        || transfer("read", || bed.check(&fs::read(&source)?)),
        || transfer("write", || bed.write(&mount.point().join("written"))),
    )?;
    in_parallel(
        || transfer("exclusive write", || bed.write(&exclusive.point().join("cached"))),
        || {
            transfer("direct read", || {
                sh(mount.point(), "dd if=source of=/dev/null bs=128k iflag=direct").map(drop)
            })
        },
    )?;
    for name in ["written", "cached"] {
        bed.check(&fs::read(bed.cluster.mount_point().join(name))?)?;
    }
    exclusive.stop()?;
    mount.stop()
}

fn requests(bed: &Bed) -> Result<()> {
    bed.cluster.admin(&["cell", "create", "/cell"])?;
    let mount = bed.limited_mount("requests", "", &["--requests", "100"])?;
    let top = mount.point().join("directories");
    fs::create_dir(&top)?;
    at_limit("delegated mkdir", 4.0, || {
        for number in 0..400 {
            fs::create_dir(top.join(number.to_string()))?;
        }
        Ok(())
    })?;
    let cell = File::open(mount.point().join("cell"))?;
    at_limit("statfs in a cell", 4.0, || {
        for _ in 0..400 {
            rustix::fs::fstatvfs(&cell)?;
        }
        Ok(())
    })?;
    drop(cell);
    mount.stop()
}

/// Blocked programs can be killed, go on when the limit rises, and keep no mount from stopping with their data.
fn blocked(bed: &Bed) -> Result<()> {
    let mount = ExtraMount::start(&bed.cluster, "blocked", "")?;
    let tiny = ["--bandwidth", "1", "--requests", "1"];
    let source = bed.cluster.mount_point().join("source");
    let copy_to = |name: &str| format!("exec dd if={} of={name} bs=1M status=none", source.display());
    bed.set(&mount, &tiny)?;
    bed.await_state(&mount, "limited")?;
    wait::sleep(KEEP_ALIVE)?;
    let mut killed = [
        Program::start(mount.point(), "exec cat source >/dev/null")?,
        Program::start(mount.point(), "exec dd if=source of=/dev/null bs=1M iflag=direct")?,
        Program::start(mount.point(), &copy_to("killed"))?,
    ];
    let mut writer = Program::start(mount.point(), &copy_to("survivor"))?;
    bed.await_state(&mount, "throttled")?;
    wait::sleep(KEEP_ALIVE)?;
    for program in &mut killed {
        ensure!(program.0.try_wait()?.is_none(), "a program has passed the limit, or failed");
        program.0.kill()?;
        program.await_end()?;
    }
    bed.set(&mount, &["--bandwidth", "1GiB/s", "--requests", "none"])?;
    ensure!(writer.await_end()?, "the writer has failed");
    bed.check(&fs::read(bed.cluster.mount_point().join("survivor"))?)?;

    bed.set(&mount, &tiny)?;
    wait::sleep(KEEP_ALIVE)?;
    // The only write passes, and leaves a debt of days.
    fs::write(mount.point().join("last"), &bed.data[..200_000])?;
    shell::stdout(bed.cluster.mooseng(&["umount"]).arg(mount.point()))?;
    ensure!(fs::read(bed.cluster.mount_point().join("last"))? == bed.data[..200_000], "data was lost");
    Ok(())
}

/// Another client reads and changes the files for which blocked programs have the kernel's locks and dirty data.
fn others(bed: &Bed) -> Result<()> {
    let free = bed.cluster.mount_point();
    fs::write(free.join("shared"), &bed.data)?;
    let mount = bed.limited_mount("others", "", &["--bandwidth", "1"])?;
    let cached = File::open(mount.point().join("shared"))?;
    let mut first = [0];
    cached.read_exact_at(&mut first, 0)?;
    let mut reader = Program::start(mount.point(), "exec cat shared >/dev/null")?;
    let copy = format!("exec dd if={} of=dirty bs=64k status=none", free.join("source").display());
    let mut writer = Program::start(mount.point(), &copy)?;
    bed.await_state(&mount, "throttled")?;

    wait::until(LIMIT, "the first write", || Ok(fs::read(free.join("dirty")).is_ok()))?;
    let changed = File::options().write(true).open(free.join("shared"))?;
    changed.set_len(BYTES as u64 - 1)?;
    changed.write_all_at(&[!first[0]], 0)?;
    changed.sync_all()?;
    let log = fs::read_to_string(bed.cluster.data().join("log/others.log"))?;
    ensure!(!log.contains("invalidation timed out"), "a blocked read has held up a recall");
    ensure!(reader.0.try_wait()?.is_none() && writer.0.try_wait()?.is_none(), "a program was not blocked");

    bed.cluster.admin(&["limit", "remove", "--client", &mount.point().to_string_lossy()])?;
    ensure!(reader.await_end()? && writer.await_end()?, "a program has failed");
    let mut second = [0];
    cached.read_exact_at(&mut second, 0)?;
    ensure!(second[0] == !first[0], "the limited mount has kept a stale page");
    bed.check(&fs::read(free.join("dirty"))?)?;
    drop(cached);
    mount.stop()
}

/// A rename holds its directory's lock while it waits for a blocked write. The mount must still see other clients' changes.
fn bystander(bed: &Bed) -> Result<()> {
    let free = bed.cluster.mount_point();
    sh(free, "mkdir busy calm; touch busy/written busy/removed; echo old >calm/replaced; sync busy calm")?;
    let mount = bed.limited_mount("bystander", "", &["--write", "1"])?;
    sh(mount.point(), "cat busy/removed calm/replaced")?;
    let mut writer =
        Program::start(mount.point(), "exec dd if=/dev/zero of=busy/written bs=1M count=64 status=none")?;
    bed.await_state(&mount, "throttled")?;
    let mut rename = Program::start(mount.point(), "exec mv busy/written busy/renamed")?;
    wait::sleep(KEEP_ALIVE)?;

    sh(free, "rm busy/removed; cd calm; mv replaced former; echo new >replaced; sync . replaced")?;
    wait::until(LIMIT, "the limited mount to show the new file", || {
        Ok(fs::read(mount.point().join("calm/replaced")).is_ok_and(|content| content == b"new\n"))
    })?;
    ensure!(writer.0.try_wait()?.is_none(), "the writer was not blocked");
    bed.cluster.admin(&["limit", "remove", "--client", &mount.point().to_string_lossy()])?;
    ensure!(writer.await_end()? && rename.await_end()?, "a program has failed");
    mount.stop()
}

/// More programs wait for a lock than the limit has requests per second. Each gets the lock in turn.
fn locks(bed: &Bed) -> Result<()> {
    let lock = File::create(bed.cluster.mount_point().join("lock"))?;
    lock.sync_all()?;
    lock.lock()?;
    let mount = bed.limited_mount("locks", "", &["--requests", "20"])?;
    let jobs = "for job in $(seq 40); do flock lock sh -c 'echo >>jobs' & done; wait";
    let mut queue = Program::start(mount.point(), jobs)?;
    // The programs open the file, and their queries then have time to run up a debt.
    wait::sleep(2 * KEEP_ALIVE)?;
    // Without a waiter elsewhere, the limited mount would get the right to grant the lock by itself.
    let mut neighbour = Program::start(bed.cluster.mount_point(), "exec flock lock true")?;
    wait::sleep(KEEP_ALIVE)?;
    lock.unlock()?;
    ensure!(queue.await_end()? && neighbour.await_end()?, "a job has failed");
    ensure!(fs::read(mount.point().join("jobs"))?.len() == 40, "a job is missing");
    mount.stop()
}

/// Another client keeps replacing a file, while each request of its users waits for more than a second.
fn replaced(bed: &Bed) -> Result<()> {
    let free = bed.cluster.mount_point();
    sh(free, "mkdir settings; echo text >settings/file; sync settings settings/file")?;
    let mount = bed.limited_mount("replaced", "", &["--requests", "20"])?;
    let _writer =
        Program::start(free, "cd settings; while :; do echo text >new; mv new file; sleep .2; done")?;
    let mut load = Vec::new();
    for _ in 0..30 {
        load.push(Program::start(mount.point(), "while stat -f . >/dev/null 2>&1; do :; done")?);
    }
    let mut users =
        vec![Program::start(mount.point(), "for round in 1 2 3; do grep -q text settings/file; done")?];
    // Each of these holds the file's lock in the kernel while it waits.
    for number in 0..8 {
        let script = format!("sleep .{number}; for round in 1 2 3; do chmod 644 settings/file; done");
        users.push(Program::start(mount.point(), &script)?);
    }
    for user in &mut users {
        ensure!(user.await_end()?, "a call on a replaced file has failed");
    }
    drop(load);
    bed.cluster.admin(&["limit", "remove", "--client", &mount.point().to_string_lossy()])?;
    mount.stop()
}

/// On an exclusive mount, a descriptor from before the limit caches its writes. A later one must see them.
fn descriptors(bed: &Bed) -> Result<()> {
    let mount = ExtraMount::start(&bed.cluster, "descriptors", EXCLUSIVE)?;
    let path = mount.point().join("mixed");
    let cached = File::create(&path)?;
    bed.set(&mount, &["--write", "1GiB/s"])?;
    bed.await_state(&mount, "limited")?;
    wait::sleep(KEEP_ALIVE)?;
    let later = File::options().read(true).write(true).open(&path)?;
    cached.write_all_at(b"end", 100_000)?;
    let mut hole = [1; 4096];
    later.read_exact_at(&mut hole, 0).context("read the hole before a dirty page")?;
    ensure!(hole == [0; 4096], "the hole has data");
    drop((cached, later));
    mount.stop()
}

/// Creates a limited export, and mounts it.
fn mount_export(bed: &Bed, name: &str, mounts: &[&str]) -> Result<Vec<ExtraMount>> {
    let credential = bed.scratch.join(format!("{name}.pem")).display().to_string();
    sh(bed.cluster.mount_point(), &format!("mkdir -m 777 {name} {name}/bucket; sync {name}"))?;
    bed.cluster.admin(&[
        "export",
        "create",
        name,
        &format!("/{name}"),
        "--squash",
        "none",
        "--output",
        &credential,
    ])?;
    bed.cluster.admin(&["limit", "set", "--export", name, "--bandwidth", RATE_TEXT])?;
    mounts.iter().map(|mount| ExtraMount::start_with_certificate(&bed.cluster, mount, &credential)).collect()
}

fn export(bed: &Bed) -> Result<()> {
    let mounts = mount_export(bed, "team", &["team-a", "team-b"])?;
    at_limit("two mounts of an export", 2.0 * (BYTES / RATE) as f64, || {
        in_parallel(|| bed.write(&mounts[0].point().join("a")), || bed.write(&mounts[1].point().join("b")))
    })?;
    mounts.into_iter().try_for_each(ExtraMount::stop)
}

fn s3(bed: &Bed) -> Result<()> {
    mount_export(bed, "objects", &[])?;
    let key = bed.cluster.admin(&["s3", "key", "create", "--export", "objects", "--user", "0"])?;
    let limited = S3::with_key(&bed.cluster, &key)?.with_present_time()?;
    let unlimited = S3::for_user(&bed.cluster, 0)?.with_present_time()?;
    // The gateway connects at its first request.
    unlimited.put("/objects/bucket/source", &bed.data)?;
    in_parallel(
        || transfer("S3 multipart upload", || limited.put_multipart("/bucket/parts", &bed.data)),
        || transfer("S3 download", || bed.check(&limited.get("/bucket/source")?)),
    )?;
    bed.cluster.admin(&["limit", "set", "--export", "objects", "--read", "1"])?;
    wait::sleep(KEEP_ALIVE)?;
    in_parallel(
        || bed.check(&limited.get("/bucket/source")?),
        || {
            // Other keys are not affected.
            bed.check(&unlimited.get("/objects/bucket/parts")?)?;
            bed.cluster.admin(&["limit", "remove", "--export", "objects"]).map(drop)
        },
    )
}

fn failover(bed: &Bed) -> Result<()> {
    let mount = bed.limited_mount("failover", "", &["--write", RATE_TEXT])?;
    wait::until(LIMIT, "a follower that can lead", || Ok(status::can_transfer(bed.cluster.mooseng(&[]))))?;
    status::transfer(bed.cluster.mooseng(&[]))?;
    bed.await_state(&mount, "limited")?;
    transfer("write after a failover", || bed.write(&mount.point().join("later")))?;
    mount.stop()
}
