//! One pass through the main features without any mount: through the client library, the commands and S3.
//!
//! It needs neither FUSE nor root, and no programs but coreutils.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rustix::io::Errno;
use serde_json::{Value, json};

use super::script::{self, Script};
use super::testbed::LIMIT;
use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::s3::{self, S3};
use crate::status::Status;
use crate::{metrics, mounts, wait};

/// A bucket for each way of storing data, and the length of its files.
const BUCKETS: [(&str, usize); 4] =
    [("inline", 1000), ("packed", 40_000), ("replicated", (2 << 20) + 1), ("coded", (4 << 20) + 1)];
/// One more than the shards of a chunk, so that repair has a place for a lost one.
const CHUNKSERVERS: u32 = 4;

type Step = fn(&mut Pass<'_>) -> Result<()>;

/// Each builds on those before it.
const STEPS: [(&str, Step); 8] = [
    ("files", files),
    ("listing", listing),
    ("snapshot", snapshot),
    ("quota", quota),
    ("import", import),
    ("web view", |pass| check_web_view(&pass.cluster)),
    ("killed leader and chunkserver", failures),
    ("restart", restart),
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let options = Options { chunkservers: CHUNKSERVERS, ..context.options() };
    let cluster = Cluster::start_with(&options, &["--no-mount".into()])?;
    ensure!(!mounts::is_mounted(cluster.mount_point()), "`up --no-mount` has mounted");
    let seed = context.seed();
    println!("unmounted: seed {seed}");
    let s3 = S3::for_user(&cluster, 0)?;
    let mut pass = Pass { context, cluster, s3, random: Random::seeded(seed), expected: BTreeMap::new() };
    for (name, step) in STEPS {
        let began = Instant::now();
        step(&mut pass).context(name).with_context(|| pass.cluster.log_tails())?;
        println!("unmounted: {name}: {:.1?}", began.elapsed());
    }
    pass.cluster.stop()?;
    Ok(Outcome::Passed)
}

struct Pass<'a> {
    context: &'a Context,
    cluster: Cluster,
    s3: S3,
    random: Random,
    /// The contents of all files, by path. A path is also the bucket and the key.
    expected: BTreeMap<String, Vec<u8>>,
}

impl Pass<'_> {
    /// Starts a client with empty caches.
    fn library(&self) -> Result<Script> {
        Script::start(&script::program(self.context)?, &self.cluster, "")
    }

    /// Returns new content for a file, which is expected from now on.
    fn content(&mut self, path: &str, length: usize) -> Vec<u8> {
        let content = self.random.bytes(length);
        self.expected.insert(path.into(), content.clone());
        content
    }

    /// Writes two files into each bucket, one each way.
    fn write_all(&mut self, library: &Script, name: &str) -> Result<()> {
        for (bucket, length) in BUCKETS {
            let path = format!("/{bucket}/{name}-library");
            write(library, &path, &self.content(&path, length)).context(path)?;
            let path = format!("/{bucket}/{name}-s3");
            let content = self.content(&path, length);
            self.s3.put(&path, &content)?;
        }
        Ok(library.call(json!("sync_all"))?)
    }

    /// Reads every file both ways.
    fn check_all(&self) -> Result<()> {
        let library = self.library()?;
        for (path, content) in &self.expected {
            let read = library.transfer(json!({"path": [path, "read"]}), &[]).context(path.clone())?;
            ensure!(read == *content, "the library reads other content from {path}");
            ensure!(self.s3.get(path)? == *content, "S3 reads other content from {path}");
        }
        library.stop()
    }
}

fn write(library: &Script, path: &str, content: &[u8]) -> Result<(), Errno> {
    library.transfer(json!({"path": [path, "write"]}), content).map(drop)
}

fn files(pass: &mut Pass<'_>) -> Result<()> {
    for (bucket, _) in BUCKETS {
        pass.s3.put(&format!("/{bucket}"), &[])?;
    }
    pass.cluster.admin(&["class", "create", "coded", "--keep", "@2+1"])?;
    let library = pass.library()?;
    library.on_path::<()>("/coded", json!({"set_class": "coded"}))?;
    pass.write_all(&library, "first")?;
    library.stop()?;
    // An inline file has no chunk.
    wait::until(LIMIT, "four chunks with two copies, and two with three shards", || {
        let chunks = Chunks::query(&pass.cluster)?;
        Ok((chunks.total(), chunks.wanted(2), chunks.wanted(3)) == (6, 4, 2) && chunks.is_at_goal())
    })?;
    let packed = pass.cluster.scrape_chunkservers()?.sum(metrics::PACKED_COPIES)?;
    ensure!(packed == 4, "two small files have {packed} packed copies");
    pass.check_all()
}

fn listing(pass: &mut Pass<'_>) -> Result<()> {
    let expected = ["first-library", "first-s3"];
    let xml = String::from_utf8(pass.s3.get("/packed?list-type=2")?)?;
    let keys = s3::elements(&xml, "Key");
    ensure!(keys.eq(expected), "S3 lists {xml}");
    let library = pass.library()?;
    let mut entries: Vec<(String, u32)> = library.on_path("/packed", json!("read_dir"))?;
    entries.sort();
    ensure!(entries.iter().map(|(name, _)| name).eq(expected), "the library lists {entries:?}");
    library.stop()
}

/// A snapshot keeps a file that is overwritten, and one that is deleted.
fn snapshot(pass: &mut Pass<'_>) -> Result<()> {
    let (overwritten, deleted) = ("/replicated/first-s3", "/replicated/first-library");
    pass.cluster.admin(&["snapshot", "create", "/replicated", "before"])?;
    for path in [overwritten, deleted] {
        let content = pass.expected.remove(path).context(path)?;
        pass.expected.insert(path.replace("/first", "/.snapshots/before/first"), content);
    }
    let library = pass.library()?;
    write(&library, overwritten, &pass.content(overwritten, 100_000))?;
    pass.s3.request("DELETE", deleted, &[])?;
    let found = library.on_path::<Value>(deleted, json!({"metadata": false}));
    ensure!(found == Err(Errno::NOENT), "a deleted object is {found:?}");
    library.stop()?;
    pass.check_all()
}

fn quota(pass: &mut Pass<'_>) -> Result<()> {
    pass.s3.put("/limited", &[])?;
    pass.cluster.admin(&["quota", "set", "/limited", "--bytes", "100KiB"])?;
    let content = pass.content("/limited/fits", 60 << 10);
    pass.s3.put("/limited/fits", &content)?;
    let put = pass.s3.put("/limited/s3", &content);
    let is_refused = put.as_ref().is_err_and(|error| error.to_string().contains("QuotaExceeded"));
    ensure!(is_refused, "a PUT beyond the quota gave {put:?}");
    let library = pass.library()?;
    let written = write(&library, "/limited/library", &content);
    ensure!(written == Err(Errno::DQUOT), "a write beyond the quota gave {written:?}");
    library.stop()
}

/// Copies a local tree, whose file the later steps read.
fn import(pass: &mut Pass<'_>) -> Result<()> {
    let (source, state) = (pass.context.scratch.join("source"), pass.context.scratch.join("state"));
    fs::create_dir_all(source.join("directory"))?;
    fs::write(source.join("directory/file"), pass.content("/imported/directory/file", 300_000))?;
    let [source, state] = [source, state].map(|path| path.display().to_string());
    let totals: Value =
        pass.cluster.admin_json(&["import", &source, "/imported", "--verify", "--state", &state])?;
    ensure!(totals["verified"] == 3, "the import reports {totals}");
    Ok(())
}

/// Running clients go on, and no file is lost.
fn failures(pass: &mut Pass<'_>) -> Result<()> {
    let library = pass.library()?;
    let leader =
        |cluster: &Cluster| Status::query(cluster.mooseng(&[]))?.leader.context("there is no leader");
    let mut copies = Vec::new();
    for name in (1..=CHUNKSERVERS).map(|number| format!("chunkserver-{number}")) {
        copies.push((pass.cluster.scrape(&name)?.sum(metrics::COPIES)?, name));
    }
    let (_, fullest) = copies.iter().max().context("there is no chunkserver")?;
    pass.cluster.kill(&leader(&pass.cluster)?)?;
    pass.cluster.kill(fullest)?;
    pass.write_all(&library, "second")?;
    library.stop()?;
    pass.check_all()
}

fn restart(pass: &mut Pass<'_>) -> Result<()> {
    pass.cluster.crash();
    pass.cluster.launch()?;
    pass.check_all()?;
    pass.cluster.admin(&["fsck"]).map(drop)
}

/// Checks that the web view serves its page, and knows the chunkservers.
pub(super) fn check_web_view(cluster: &Cluster) -> Result<()> {
    let address = cluster.printed_address("web view")?;
    let (status, page) = metrics::get(&address, "/")?;
    ensure!(status == 200 && page.contains("main.js"), "the web view answers {status}: {page}");
    wait::until(LIMIT, "the web view to show all chunkservers", || {
        let view: Value = serde_json::from_str(&metrics::get(&address, "/api/view")?.1)?;
        Ok(view["servers"].as_array().map(Vec::len) == Some(cluster.chunkservers() as usize))
    })
}
