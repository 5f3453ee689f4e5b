//! Encryption and certificates, on real daemons and mounts. Each step has a new cluster, so `--steps` can select any.

mod lifetime;
mod proxy;
mod refusals;
mod wire;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::load::Load;
use super::prometheus::{get, read_targets};
use super::steps::in_parallel;
use super::testbed::{LIMIT, eventually, step};
use super::upgrade::servers;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::random::Random;
use crate::{shell, wait};

type Step = (&'static str, fn(&mut Bed<'_>) -> Result<()>);

/// The two lanes run at once.
const LANES: [&[Step]; 2] = [
    &[("wire", wire::run), ("refusals", refusals::untrusted_peers), ("revocation", refusals::revocation)],
    &[("renewal", lifetime::renewal), ("authority", lifetime::authority), ("switch", lifetime::switch)],
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !shell::has_program("openssl") {
        return Ok(Outcome::Skipped("openssl is not installed".into()));
    }
    let names: Vec<_> = LANES.iter().copied().flatten().map(|it| it.0).collect();
    ensure!(context.steps.iter().all(|it| names.contains(&it.as_str())), "the steps are {names:?}");
    let seed = context.seed();
    println!("tls: seed {seed}");
    let is_selected = |name: &str| context.steps.is_empty() || context.steps.iter().any(|it| it == name);
    let results = in_parallel((0..).zip(LANES), |(lane, steps)| {
        let selected = steps.iter().filter(|it| is_selected(it.0));
        let results: Vec<_> = selected.map(|it| run_step(context, lane, it, seed)).collect();
        results.into_iter().collect()
    });
    results.into_iter().collect::<Result<()>>()?;
    Ok(Outcome::Passed)
}

fn run_step(context: &Context, lane: u16, (name, act): &Step, seed: u64) -> Result<()> {
    let options = context.options_for(lane);
    if options.data.exists() {
        fs::remove_dir_all(&options.data)?;
    }
    let files = context.scratch.join(name);
    fs::create_dir_all(&files)?;
    let mut bed = Bed { context, cluster: Cluster::start(&options)?, files, seed };
    step(&options, &format!("tls: {name}"), || act(&mut bed)).with_context(|| bed.cluster.log_tails())?;
    bed.cluster.stop()?;
    for log in fs::read_dir(options.data.join("log"))? {
        let path = log?.path();
        ensure!(!fs::read_to_string(&path)?.contains("panicked"), "{name}: see {}", path.display());
    }
    Ok(())
}

/// A step's cluster, and a directory for its credentials.
struct Bed<'a> {
    context: &'a Context,
    cluster: Cluster,
    files: PathBuf,
    seed: u64,
}

/// A row of `mooseng cert list --json`.
#[derive(Debug, Deserialize)]
struct Certificate {
    id: String,
    name: String,
    issued_ns: i64,
    authority: String,
    connected: bool,
}

impl Bed<'_> {
    fn file(&self, name: &str) -> String {
        self.files.join(name).display().to_string()
    }

    fn mounted(&self, name: &str) -> PathBuf {
        self.cluster.mount_point().join(name)
    }

    /// Issues a certificate, and returns its file.
    fn issue(&self, name: &str, role: &str, flags: &[&str]) -> Result<String> {
        let file = self.file(&format!("{name}.pem"));
        self.cluster.admin(&[&["cert", "issue", name, "--role", role, "--output", &file], flags].concat())?;
        Ok(file)
    }

    /// Returns the certificate of the node with this name.
    fn certificate(&self, name: &str) -> Result<Certificate> {
        #[derive(Deserialize)]
        struct List {
            certificates: Vec<Certificate>,
        }
        let listed = self.cluster.admin_json::<List>(&["cert", "list"])?.certificates;
        listed.into_iter().find(|it| it.name == name).with_context(|| format!("{name} has no certificate"))
    }

    /// Waits until the certificate of the node with this name satisfies `done`, and returns it.
    fn wait_for(&self, name: &str, done: impl Fn(&Certificate) -> bool) -> Result<Certificate> {
        eventually(&format!("the certificate of {name}"), || {
            let found = self.certificate(name)?;
            ensure!(done(&found), "it is {found:?}");
            Ok(found)
        })
    }

    /// Waits until `mooseng status` prints `text`.
    fn wait_for_status(&self, text: &str) -> Result<()> {
        eventually(text, || {
            let status = shell::finish(&mut self.cluster.mooseng(&["status"]), LIMIT)?.stdout;
            ensure!(status.contains(text), "{status}");
            Ok(())
        })
    }

    /// Returns the metrics address of a daemon.
    fn metrics_address(&self, name: &str) -> Result<String> {
        let (_, mut targets) = read_targets(&self.cluster.data().join("prometheus-targets.json"))?;
        targets.remove(name).with_context(|| format!("{name} has no metrics"))
    }

    /// Restarts all servers, which have been killed, with the metrics addresses that `up` had given them.
    fn restart_servers(&mut self) -> Result<()> {
        for name in servers() {
            let (config, metrics) = (self.cluster.config(&name), self.metrics_address(&name)?);
            fs::write(&config, format!("metrics_listen = {metrics:?}\n{}", fs::read_to_string(&config)?))?;
            self.cluster.restart(&name)?;
        }
        Ok(())
    }

    /// Returns the sum of the samples of these daemons whose line contains all of `parts`.
    fn count(&self, daemons: &[String], parts: &[&str]) -> Result<u64> {
        let mut sum = 0;
        for name in daemons {
            let (_, page) = get(&self.metrics_address(name)?, "/metrics")?;
            for line in
                page.lines().filter(|it| !it.starts_with('#') && parts.iter().all(|part| it.contains(part)))
            {
                sum += line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?;
            }
        }
        Ok(sum)
    }

    /// Runs `act`, and waits until these daemons have counted another connection as denied for `reason`.
    fn denies(&self, daemons: &[String], reason: &str, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let denied =
            || self.count(daemons, &["mooseng_rpc_rejections_total", &format!("reason=\"{reason}\"")]);
        let before = denied()?;
        act()?;
        wait::until(LIMIT, &format!("{daemons:?} to count {reason}"), || Ok(denied()? > before))
    }

    /// Starts a write load on the cluster's mount. Only one lane may do so, since loads share their journals' names.
    fn load(&self) -> Result<Load> {
        Load::start(self.context, vec![self.mounted("load")], &mut Random::seeded(self.seed))
    }

    /// Returns the address that a server's configuration gives as `listen`.
    fn address(&self, server: &str) -> Result<String> {
        let config = fs::read_to_string(self.cluster.config(server))?;
        let value = config.lines().find_map(|line| line.strip_prefix("listen = "));
        Ok(value.context("no listen address")?.trim_matches('"').to_owned())
    }

    /// Creates a self-signed CA with openssl. Returns the files of its certificate and its key.
    fn openssl_ca(&self, name: &str) -> Result<(String, String)> {
        let (certificate, key) = (self.file(&format!("{name}.crt")), self.file(&format!("{name}.key")));
        let mut openssl = Command::new("openssl");
        openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]);
        openssl.args([
            "-days",
            "3650",
            "-subj",
            &format!("/CN={name}"),
            "-keyout",
            &key,
            "-out",
            &certificate,
        ]);
        shell::stdout(openssl.args(["-addext", "keyUsage=critical,keyCertSign,cRLSign"]))?;
        Ok((certificate, key))
    }
}

/// Returns the names of the servers of one kind.
fn all(kind: &str) -> Vec<String> {
    servers().filter(|name| name.starts_with(kind)).collect()
}

/// Waits until the wall clock, by which certificates expire, has passed `time`.
fn wait_until_after(time: SystemTime) -> Result<()> {
    wait::until(LIMIT, "certificates to expire", || Ok(SystemTime::now() > time))
}

fn expect_content(path: &Path, expected: &[u8]) -> Result<()> {
    let found = fs::read(path).with_context(|| format!("read {}", path.display()))?;
    ensure!(found == expected, "{} has other content, of {} bytes", path.display(), found.len());
    Ok(())
}
