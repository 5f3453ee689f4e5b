//! A planned promotion loses nothing. A forced one leaves a crash-consistent state, and the former primary returns as a
//! mirror that keeps what it had not shipped.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use anyhow::{Context as _, Result, anyhow, ensure};

use super::{EVERY_SECOND, LOST_AND_FOUND, Load, expect_mirrored};
use crate::random::Random;
use crate::regions::{AWAY, Fault, HOME, Mirrored, Proxied, Stretched as _, Synced, Writer};
use crate::suite::locks::holders::Holders;
use crate::suite::locks::process::Process;
use crate::suite::testbed::{
    LIMIT, eventually, expect_errno, expect_tree, write_synced, write_to_trash, write_tree,
};
use crate::{shell, wait};

const JOBS: usize = 60;
const DATABASE: &str = "rows.db";
/// `total` changes with every row, so a transaction that is half applied shows.
const SCHEMA: &str = "create table t(id integer primary key, v); create index by_v on t(v); \
    create table total(n); insert into total values (0);";

/// The role moves away and back, under writers in the primary's region and in one without a cell.
pub(super) fn planned(regions: &Proxied, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "planned")?;
    cell.add_mirror(regions, &EVERY_SECOND)?;
    let (mut random, mut synced) = (Random::seeded(load.seed), Vec::new());
    for (turn, (from, to)) in (0..2 * load.rounds).zip([(HOME, AWAY), (AWAY, HOME)].into_iter().cycle()) {
        let (old, new) = (cell.directory(from), cell.directory(to));
        eventually("north to follow the primary", || {
            write_synced(&cell.directory("north").join("probe"), b"")
        })?;
        let trashed = format!("trashed-{turn}");
        write_to_trash(&regions.cluster, &old.join(&trashed), &[7; 100_000])?;
        let holders = Holders::start(&cell.directory("north"))?;
        let mut writers = [from, "north"]
            .map(|region| Writer::start(&cell.directory(region), &format!("{region}-{turn}"), random.next()));
        writers.iter_mut().try_for_each(|writer| writer.wait_for(2, LIMIT))?;
        // Neither file is synced, and one is still open.
        let (bytes, names) = (random.bytes(200_000), ["closed", "open"].map(|name| format!("{name}-{turn}")));
        fs::write(old.join(&names[0]), &bytes)?;
        let mut open = File::create_new(old.join(&names[1]))?;
        open.write_all(&bytes)?;

        let (queue, promote) = (format!("queue-{turn}"), || cell.command(regions, "promote", to, &["--yes"]));
        let removed = consume_during(&old.join(&queue), promote)?;
        // The mount in north follows the primary, so its open files are stale.
        for (writer, expected) in writers.iter_mut().zip([libc::EROFS, libc::ESTALE]) {
            let Err(error) = writer.stop() else { continue };
            let errno = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::raw_os_error);
            ensure!(
                errno == Some(expected) || errno == Some(libc::EROFS),
                "a writer met a wrong error: {error:#}"
            );
        }
        synced.extend(writers.iter().map(Writer::synced));
        Synced::audit_all(&synced, &new)?;
        for name in &names {
            ensure!(fs::read(new.join(name))? == bytes, "{name} differs after the promotion of {to}");
        }
        let left = fs::read_dir(new.join(&queue))?.count();
        ensure!(removed + left == JOBS, "{removed} of {JOBS} files were removed, but {left} are left");
        holders.expect_fenced()?;
        regions.run("north", &["sync", &cell.directory("north").to_string_lossy()])?;
        regions.run(to, &["trash", "restore", &format!("{}/{trashed}", cell.path)])?;
        ensure!(fs::read(new.join(&trashed))? == [7; 100_000], "{trashed} differs after the promotion");
        let late = open.write_all(b"late").and_then(|()| open.sync_all());
        expect_errno("a write to the former primary", late, libc::EROFS)?;
        write_synced(&new.join(format!("promoted-{turn}")), &bytes)?;
        expect_mirrored(regions, &cell, to, from)?;
        ensure!(!old.join(LOST_AND_FOUND).exists(), "a planned promotion has created {LOST_AND_FOUND}");
    }
    Ok(())
}

/// Removes the files of a new, delegated directory until that is refused. Returns how many removals succeeded.
fn consume_during(queue: &Path, promote: impl FnOnce() -> Result<()>) -> Result<usize> {
    let jobs = || (0..JOBS).map(|job| queue.join(job.to_string()));
    fs::create_dir(queue)?;
    jobs().try_for_each(|job| fs::write(job, ""))?;
    let pause = || wait::sleep(std::time::Duration::from_millis(100)).is_ok();
    std::thread::scope(|scope| {
        let consumer =
            scope.spawn(|| jobs().take_while(|job| pause() && fs::remove_file(job).is_ok()).count());
        promote()?;
        consumer.join().map_err(|_| anyhow!("the consumer panicked"))
    })
}

pub(super) fn forced(regions: &mut Proxied, load: Load) -> Result<()> {
    (0..load.rounds).try_for_each(|round| lose_home(regions, &format!("forced-{round}"), load))
}

fn lose_home(regions: &mut Proxied, name: &str, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, name)?;
    let (home, away) = (cell.directory(HOME), cell.directory(AWAY));
    let shipped = write_tree(&home.join("shipped"), load.files, load.seed)?;
    write_synced(&home.join("changed"), &[1; 100_000])?;
    shell::stdout_within(sqlite(&home).arg(SCHEMA), LIMIT)?;
    cell.add_mirror(regions, &EVERY_SECOND)?;

    let (commits, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let covered = std::thread::scope(|scope| {
        let inserter = scope.spawn(|| insert(&home, &commits, &is_over));
        let covered = cut_off_under_load(regions, &cell, &commits);
        is_over.store(true, SeqCst);
        inserter.join().map_err(|_| anyhow!("the SQLite writer panicked"))??;
        covered
    });
    let mut take_over = || {
        let unshipped = write_tree(&home.join("unshipped"), load.files, load.seed ^ 1)?;
        write_synced(&home.join("changed"), &[2; 100_000])?;
        regions.kill_daemons(HOME)?;
        let promoted = cell.command(regions, "promote", AWAY, &["--force", "--yes"]);
        let used = promoted.and_then(|()| write_tree(&away.join("promoted"), load.files, load.seed ^ 2));
        regions.start_daemons(HOME)?;
        used.map(|_| unshipped)
    };
    let result = covered.and_then(|covered| Ok((covered, take_over()?)));
    regions.end(Fault::Isolate(HOME))?;
    let (covered, unshipped) = result?;
    check_database(&away, covered)?;
    expect_tree(&away.join("shipped"), &shipped)?;
    ensure!(fs::read(away.join("changed"))? == [1; 100_000], "the promoted cell has unshipped data");

    cell.wait_for(regions, HOME, "the failback", |it| !it.primary && it.complete)?;
    cell.wait_until_used(regions, HOME)?;
    expect_mirrored(regions, &cell, AWAY, HOME)?;
    ensure!(!away.join("unshipped").exists(), "unshipped files have reached the new primary");
    let mut entries = fs::read_dir(home.join(LOST_AND_FOUND))?;
    let kept = entries.next().context("lost+found is empty")??.path();
    expect_tree(&kept.join("unshipped"), &unshipped)?;
    ensure!(fs::read(kept.join("changed"))? == [2; 100_000], "the unshipped change is lost");
    ensure!(!kept.join("shipped").exists(), "{LOST_AND_FOUND} has files that were shipped");
    fs::remove_file(kept.join("changed")).context("remove a preserved file")?;

    // What remains in lost+found is shipped once its cell is the primary again.
    cell.command(regions, "promote", HOME, &["--yes"])?;
    expect_mirrored(regions, &cell, HOME, AWAY)?;
    expect_tree(&away.join(kept.strip_prefix(&home)?).join("unshipped"), &unshipped)
}

/// Isolates the primary a round after a `sync --remote`. Returns the number of commits that the sync covered.
fn cut_off_under_load(regions: &mut Proxied, cell: &Mirrored, commits: &AtomicU64) -> Result<u64> {
    wait::until(LIMIT, "the first commits", || Ok(commits.load(SeqCst) >= 10))?;
    let covered = commits.load(SeqCst);
    cell.sync_remote(regions, HOME)?;
    let rounds = cell.status(regions, AWAY)?.rounds;
    cell.wait_for(regions, AWAY, "an unrequested round", |it| it.rounds > rounds + 1)?;
    regions.begin(Fault::Isolate(HOME))?;
    Ok(covered)
}

fn sqlite(directory: &Path) -> Command {
    let mut command = Command::new("sqlite3");
    command.args(["-bail", "-init", "/dev/null"]).arg(directory.join(DATABASE));
    command
}

/// Commits rows without a pause.
fn insert(directory: &Path, commits: &AtomicU64, is_over: &AtomicBool) -> Result<()> {
    let mut process = Process::spawn(sqlite(directory).stderr(Stdio::inherit()))?;
    while !is_over.load(SeqCst) {
        let id = commits.load(SeqCst) + 1;
        let change = format!("insert into t values ({id}, randomblob(900)); update total set n = n + 1;");
        process.expect(&format!("begin; {change} commit; select {id};"), &id.to_string())?;
        commits.store(id, SeqCst);
    }
    Ok(())
}

/// The database is intact and has a prefix of the commits, which includes the first `covered`.
fn check_database(directory: &Path, covered: u64) -> Result<()> {
    let query = format!(
        "pragma integrity_check; select count(*) = max(id), count(*) = (select n from total), count(*) >= {covered} from t;"
    );
    let found = shell::stdout_within(sqlite(directory).arg(&query), LIMIT)?;
    ensure!(found.split_whitespace().eq(["ok", "1|1|1"]), "`{query}` printed {found}");
    Ok(())
}
