//! `bench --suite regions`: three regions 100 ms apart, against the same cluster and proxy without delay.
//!
//! Both clusters run at once and take turns, so that each ratio compares the same minute. The leader is in `east`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::BenchArgs;
use crate::chunks::Chunks;
use crate::cluster::Options;
use crate::random::Random;
use crate::regions::{Fault, Proxied, RTT, Stretched, Synced, Writer};
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(300);
const SMALL_BYTES: usize = 20 << 10;
/// Enough to use every pair of chunkservers, each of which pays for a handshake at first.
const SMALL_FILES: usize = 30;
const CREATES: usize = 10_000;
const STATS: usize = 500;
const STREAM_MIB: usize = 512;
/// Two copies, and the same with a third that can only come across a link.
const CLASSES: [(&str, &str); 2] = [("two", "%east,%west"), ("three", "%east,%west,%north")];

/// The figures: name, unit and target.
const FIGURES: [(&str, &str, &str); 11] = [
    ("synced 20 KiB file, from the leader's region", "round trips", "<= 4"),
    ("  the 30 files before, which open connections", "round trips", ""),
    ("delegated creates, from another region", "1/s", ">= 2000"),
    ("bounded stat, from another region", "ms", "< 2"),
    ("sequential write and fsync", "MB/s", ""),
    ("  without delay", "MB/s", ""),
    ("  ratio", "", ">= 0.7"),
    ("repair across a link", "MB/s", ""),
    ("  without delay", "MB/s", ""),
    ("  ratio", "", ">= 0.7"),
    ("stall when the leader's region is lost", "s", "<= 10"),
];

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = args.binary(root)?;
    let start = |name: &str, port_base, rtt| -> Result<Proxied> {
        let (data, mount) = (scratch.join(name).join("data"), scratch.join(name).join("mnt"));
        let options = Options { binary: binary.clone(), data, mount, port_base, masters: 3, chunkservers: 6 };
        let cluster = Proxied::start(&options, rtt)?;
        for (name, goal) in CLASSES {
            cluster.run("east", &["class", "create", name, "--keep", goal])?;
        }
        Ok(cluster)
    };
    let mut far = start("far", args.port_base, RTT)?;
    let near = start("near", args.port_base + 100, Duration::ZERO)?;
    let mut rounds = Vec::new();
    for number in 0..args.runs {
        let figures = round(&mut far, &near, number, if args.tiny { 16 } else { 1 });
        let figures = figures.with_context(|| far.log_tails() + &near.log_tails())?;
        println!("round {}: {figures:.2?}", number + 1);
        rounds.push(figures);
    }
    println!("3 regions with a master, 2 chunkservers and a mount each, {} ms apart", RTT.as_millis());
    let values = |index: usize| rounds.iter().map(|figures| figures[index]).collect();
    print_figures(FIGURES.iter().enumerate().map(|(index, figure)| (*figure, values(index))));
    println!("For the cost to a single site, run `bench --against` with a build of the previous release.");
    Ok(())
}

/// Returns the values of [`FIGURES`], with the loads divided by `divisor`.
fn round(far: &mut Proxied, near: &Proxied, number: u32, divisor: usize) -> Result<[f64; 11]> {
    far.lead_from("east")?;
    near.lead_from("east")?;
    let first = synced_file(&far.mount_point("east").join(format!("first-{number}")))?;
    let small = synced_file(&far.mount_point("east").join(format!("small-{number}")))?;
    let name = format!("names-{number}");
    let creates = creates(&far.mount_point("west").join(&name), CREATES / divisor)?;
    let bounded = far.mount("north", "bounded", "consistency = 'bounded'")?;
    let stat = stats(&bounded.point().join(&name), STATS.min(CREATES / divisor))?;
    bounded.stop()?;
    let measure = |cluster: &Proxied| stream(cluster, number, STREAM_MIB / divisor);
    let ((write, repair), (plain_write, plain_repair)) = if number.is_multiple_of(2) {
        (measure(far)?, measure(near)?)
    } else {
        let plain = measure(near)?;
        (measure(far)?, plain)
    };
    let stall = failover(far, number)?;
    let (write_ratio, repair_ratio) = (write / plain_write, repair / plain_repair);
    Ok([
        small,
        first,
        creates,
        stat,
        write,
        plain_write,
        write_ratio,
        repair,
        plain_repair,
        repair_ratio,
        stall,
    ])
}

/// Prints the median and range of each figure, which is given as name, unit and target.
pub(super) fn print_figures<'a>(figures: impl Iterator<Item = ((&'a str, &'a str, &'a str), Vec<f64>)>) {
    println!("{:46} {:>9} {:>20} {:12} target", "figure", "median", "[min, max]", "unit");
    for ((name, unit, target), mut values) in figures {
        let middle = median(&mut values);
        let range = format!("[{:.2}, {:.2}]", values[0], values[values.len() - 1]);
        println!("{name:46} {middle:9.2} {range:>20} {unit:12} {target}");
    }
}

/// Sorts the values.
pub(super) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    (values[(values.len() - 1) / 2] + values[values.len() / 2]) / 2.0
}

/// The median time of `act`, in seconds.
fn median_time(count: usize, act: impl Fn(usize) -> std::io::Result<()>) -> Result<f64> {
    let time = |number| {
        let start = Instant::now();
        act(number).map(|()| start.elapsed().as_secs_f64())
    };
    Ok(median(&mut (0..count).map(time).collect::<Result<Vec<_>, _>>()?))
}

/// Round trips for create, write, fsync and close.
fn synced_file(directory: &Path) -> Result<f64> {
    fs::create_dir(directory)?;
    let bytes = Random::seeded(1).bytes(SMALL_BYTES);
    let seconds = median_time(SMALL_FILES, |number| {
        let mut file = File::create_new(directory.join(number.to_string()))?;
        file.write_all(&bytes).and_then(|()| file.sync_all())
    })?;
    Ok(seconds / RTT.as_secs_f64())
}

/// Creates a second, including the sync that makes all of them durable.
fn creates(directory: &Path, count: usize) -> Result<f64> {
    fs::create_dir(directory)?;
    let start = Instant::now();
    (0..count).try_for_each(|number| File::create_new(directory.join(number.to_string())).map(drop))?;
    File::open(directory)?.sync_all()?;
    Ok(count as f64 / start.elapsed().as_secs_f64())
}

/// Milliseconds for the first stat of a file.
fn stats(directory: &Path, count: usize) -> Result<f64> {
    let last = directory.join((count - 1).to_string());
    wait::until(LIMIT, "the files to be visible", || Ok(last.exists()))?;
    Ok(1e3 * median_time(count - 1, |number| fs::metadata(directory.join(number.to_string())).map(drop))?)
}

/// MB/s for writing a file to two regions, and for then copying it to the third.
fn stream(cluster: &Proxied, number: u32, mib: usize) -> Result<(f64, f64)> {
    let path = cluster.mount_point("east").join(format!("stream-{number}"));
    let set_class =
        |class| shell::stdout(cluster.mooseng("east").args(["file", "class", "--set", class]).arg(&path));
    let wait_at_goal = |with_three: u64| {
        wait::until(LIMIT, "all chunks to be at their goal", || {
            Ok(Chunks::query(&cluster.cluster).is_ok_and(|it| it.is_at_goal() && it.wanted(3) == with_three))
        })
    };
    File::create_new(&path)?.sync_all()?;
    set_class(CLASSES[0].0)?;
    let (block, megabytes) = (Random::seeded(2).bytes(1 << 20), (mib << 20) as f64 / 1e6);
    let start = Instant::now();
    let mut file = File::options().write(true).open(&path)?;
    (0..mib).try_for_each(|_| file.write_all(&block))?;
    file.sync_all()?;
    let write = megabytes / start.elapsed().as_secs_f64();
    drop(file);
    wait_at_goal(0)?;
    // A chunk gains no copy until its write lease has ended.
    wait::sleep(super::SETTLE)?;
    set_class(CLASSES[1].0)?;
    let start = Instant::now();
    wait_at_goal(((mib as u64) << 20).div_ceil(mooseng_types::CHUNK_SIZE))?;
    let repair = megabytes / start.elapsed().as_secs_f64();
    // Truncation frees the chunks whether or not the class has a trash.
    File::create(&path)?.sync_all()?;
    fs::remove_file(&path)?;
    Ok((write, repair))
}

/// The longest synced write in `west`, in seconds, when `east` dies.
fn failover(cluster: &mut Proxied, number: u32) -> Result<f64> {
    let mut writer =
        Writer::start(&cluster.mount_point("west"), &format!("failover-{number}"), number.into());
    writer.wait_for(3, LIMIT)?;
    cluster.begin(Fault::Kill("east"))?;
    cluster.wait_for("west", "the loss to be declared", &|status| status.degraded.is_some())?;
    writer.wait_for_progress(LIMIT)?;
    writer.stop()?;
    cluster.end(Fault::Kill("east"))?;
    cluster.wait_protected()?;
    Synced::audit_all(&[writer.synced()], &cluster.mount_point("east"))?;
    Ok(writer.synced().stall.as_secs_f64())
}
