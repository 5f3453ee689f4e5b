//! Runs a cluster from files as people write them: with host names, units, UTF-16 and, at first, a mistyped cluster id.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Context, Outcome};
use crate::shell::{self, Finished};
use crate::wait;

const CLUSTER: &str = "00112233445566778899aabbccddeeff";
const MISTYPED: &str = "00112233445566778899aabbccddeefe";
const LIMIT: Duration = Duration::from_secs(90);

/// A daemon that is killed when dropped.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

struct Site<'a> {
    binary: &'a Path,
    dir: &'a Path,
    port_base: u16,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let site = Site { binary: &context.binary, dir: &context.scratch, port_base: context.port_base };
    fs::create_dir_all(site.dir)?;
    let key = site.write("cluster.key", &format!("{}\n", "5A".repeat(32)))?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644))?;
    check_config(&site)?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
    shell::make_keys(site.binary, site.dir)?;

    let mut daemons = vec![site.master(1, CLUSTER)?, site.master(2, CLUSTER)?];
    drop((site.master(3, MISTYPED)?, site.chunkserver(1, MISTYPED)?));
    daemons.extend([site.master(3, CLUSTER)?, site.chunkserver(1, CLUSTER)?, site.chunkserver(2, CLUSTER)?]);
    let names = site.wait_for_all()?;
    ensure!(names[..3] == ["master-1", "master-2", "master-3"] && names[3] != names[4], "names: {names:?}");

    settings(&site)?;
    imports(&site)?;

    // Directories that have been used refuse another id, and are none the worse for it.
    daemons.truncate(2);
    for (kind, config) in
        [("master", site.master_file(3, MISTYPED)?), ("chunkserver", site.chunkserver_file(1, MISTYPED)?)]
    {
        let done = shell::finish(&mut site.daemon(kind, &config), LIMIT)?;
        ensure!(!done.status.success() && done.stderr.contains(CLUSTER), "{kind}: {}", done.stderr);
    }
    daemons.extend([site.master(3, CLUSTER)?, site.chunkserver(1, CLUSTER)?, site.chunkserver(2, CLUSTER)?]);
    ensure!(site.wait_for_all()? == names, "a restart changed the names {names:?}");
    Ok(Outcome::Passed)
}

fn check_config(site: &Site<'_>) -> Result<()> {
    let server = format!("cluster_id = '{CLUSTER}'\nkey_file = 'cluster.key'\ndata = 'unused'\n");
    let check = |kind: &str, text: &str| {
        let config = site.write("check.toml", text)?;
        shell::finish(site.daemon(kind, &config).arg("--check-config"), LIMIT)
    };
    for (kind, text, lines) in [
        (
            "master",
            format!("{server}listen = '127.0.0.1'\ncache_bytes = '64MiB'"),
            ["listen = \"127.0.0.1:9421\"", "cache_bytes = 67108864  # 64MiB"],
        ),
        (
            "chunkserver",
            format!("{server}labels = ['SSD', 'NVMe']\nmasters = '127.0.0.1:1,127.0.0.2'"),
            ["labels = [\"ssd\", \"nvme\"]", "masters = [\"127.0.0.1:1\", \"127.0.0.2:9421\"]"],
        ),
        (
            "mount",
            "client_key_file = 'cluster.key'\noptions = ['rw', 'allow_other']".to_owned(),
            ["allow_other = true", "read_only = false"],
        ),
    ] {
        let Finished { status, stdout, stderr } = check(kind, &text)?;
        ensure!(status.success() && stderr.contains("other users can read the key"), "{kind}: {stderr}");
        ensure!(lines.iter().all(|line| stdout.lines().any(|it| it == *line)), "{kind}: {stdout}");
        ensure!(!stdout.to_lowercase().contains("5a5a"), "{kind} printed its key");
        ensure!(check(kind, &stdout)?.stdout == stdout, "{kind}: the output is not an equivalent file");
    }
    for (kind, text, cause) in [
        ("chunkserver", format!("{server}listen = '0.0.0.0'"), "advertise"),
        ("chunkserver", format!("{server}disks = '/dev/null/chunks'"), "/dev/null is not a directory"),
        ("master", format!("{server}peers = [{{ id = 2, address = 'localhost' }}]"), "list this master"),
        ("master", "#".repeat(1 << 20), "limit of 1MiB"),
    ] {
        let done = check(kind, &text)?;
        ensure!(done.status.code() == Some(2) && done.stderr.contains(cause), "{cause}: {}", done.stderr);
    }
    ensure!(!site.dir.join("unused").exists(), "--check-config created the data directory");
    Ok(())
}

fn settings(site: &Site<'_>) -> Result<()> {
    for (name, value, canonical) in
        [("repair_rate", "64 mib", "64MiB"), ("quarantine", "1.5d", "36h"), ("balance", "False", "off")]
    {
        let said = shell::stdout(&mut site.mooseng(&["config", "set", name, value]))?;
        ensure!(said.trim() == format!("{name} is {canonical}"), "{value}: {said}");
    }
    Ok(())
}

fn imports(site: &Site<'_>) -> Result<()> {
    let good = "[[class]]\nname = 'good'\nkeep = 2\ntrash_retention = '24h'\n";
    site.write("classes.toml", &format!("{good}[[class]]\nname = 'bad'\nkeep = '2SSD'\n"))?;
    let done = shell::finish(&mut site.mooseng(&["class", "import", "classes.toml"]), LIMIT)?;
    ensure!(!done.status.success() && done.stderr.contains("the word is written ssd"), "{}", done.stderr);
    let export = || shell::stdout(&mut site.mooseng(&["class", "export"]));
    ensure!(!export()?.contains("good"), "a refused import created a class");

    site.write("classes.toml", &format!("{good}[[class]]\nname = 'fast'\nkeep = '2ssd/[rack]:S'\n"))?;
    for summary in ["2 created, 0 changed, 0 unchanged", "0 created, 0 changed, 2 unchanged"] {
        let said = shell::stdout(&mut site.mooseng(&["class", "import", "classes.toml"]))?;
        ensure!(said.contains(summary), "{said}");
    }
    let classes = export()?;
    ensure!(
        classes.contains("trash_retention_s = 86400") && classes.contains("2ssd/[RACK]:strict"),
        "{classes}"
    );

    site.write("topology.cfg", "# racks\n127.0.0.1 - 127.0.0.9\tr2\n")?;
    shell::stdout(&mut site.mooseng(&["cluster", "topology", "import", "topology.cfg"]))?;
    let shown = shell::stdout(&mut site.mooseng(&["cluster", "topology", "show"]))?;
    ensure!(shown == "127.0.0.1-127.0.0.9 r2\n", "{shown}");
    Ok(())
}

impl Site<'_> {
    /// Writes a file as Windows PowerShell does: UTF-16 with a byte-order mark and CRLF.
    fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let (path, text) = (self.dir.join(name), format!("\u{feff}{}", text.replace('\n', "\r\n")));
        fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())?;
        Ok(path)
    }

    fn address(&self, number: u16) -> String {
        format!("localhost:{}", self.port_base + number)
    }

    fn masters(&self) -> String {
        [1, 2, 3].map(|id| self.address(id)).join(", ")
    }

    fn master_file(&self, id: u16, cluster: &str) -> Result<PathBuf> {
        let peers =
            [1, 2, 3].map(|id| format!("{{ id = {id}, address = '{}' }}", self.address(id))).join(", ");
        let text = format!(
            "id = {id}\ndata = 'master-{id}'\nlisten = '{}'\npeers = [{peers}]\ncluster_id = '{cluster}'\n\
             key_file = 'cluster.key'\nelection = '1s'\nmetrics_listen = ''\n",
            self.address(id)
        );
        self.write(&format!("master-{id}.toml"), &text)
    }

    fn chunkserver_file(&self, number: u16, cluster: &str) -> Result<PathBuf> {
        let text = format!(
            "data = 'chunkserver-{number}'\ndisks = '{}'\nlisten = '{}'\nmasters = '{}'\ncluster_id = '{cluster}'\n\
             key_file = 'cluster.key'\nlabels = 'SSD'\nrack = {number}\nmetrics_listen = ''\n",
            self.dir.join(format!("disk-{number}")).display(),
            self.address(20 + number),
            self.masters()
        );
        self.write(&format!("chunkserver-{number}.toml"), &text)
    }

    fn daemon(&self, kind: &str, config: &Path) -> Command {
        let mut command = Command::new(self.binary);
        command.current_dir(self.dir).args(["daemon", kind, "--config"]).arg(config);
        command
    }

    fn master(&self, id: u16, cluster: &str) -> Result<Daemon> {
        self.start("master", &self.master_file(id, cluster)?)
    }

    fn chunkserver(&self, number: u16, cluster: &str) -> Result<Daemon> {
        self.start("chunkserver", &self.chunkserver_file(number, cluster)?)
    }

    /// Starts a daemon, and waits until it has opened its directories and listens.
    fn start(&self, kind: &str, config: &Path) -> Result<Daemon> {
        let log = config.with_extension("log");
        let mut command = self.daemon(kind, config);
        command.env("MOOSENG_LOG", "info").stdin(Stdio::null()).stderr(File::create(&log)?);
        let mut daemon = Daemon(command.spawn()?);
        wait::until(LIMIT, &format!("a {kind} to serve"), || {
            let has_ended = daemon.0.try_wait()?.is_some();
            let text = fs::read_to_string(&log)?;
            ensure!(!has_ended, "{} has ended: {}", config.display(), shell::tail(&text));
            Ok(text.contains("serving name="))
        })?;
        Ok(daemon)
    }

    fn mooseng(&self, words: &[&str]) -> Command {
        let mut command = Command::new(self.binary);
        command
            .current_dir(self.dir)
            .args(["--key-file", "admin.key", "--master", &self.masters()])
            .args(words);
        command
    }

    /// Waits until all five servers are up, and returns their names, masters first.
    fn wait_for_all(&self) -> Result<Vec<String>> {
        let (mut names, mut last) = (Vec::new(), String::new());
        let waited = wait::until(LIMIT, "all servers to join", || {
            last = shell::finish(&mut self.mooseng(&["cluster", "status", "--json"]), LIMIT)?.stdout;
            let status: Value = serde_json::from_str(&last).unwrap_or_default();
            let all = |key: &str| status[key].as_array().cloned().unwrap_or_default().into_iter();
            let masters = all("masters").filter(|it| it["role"] == "leader" || it["role"] == "follower");
            let up =
                masters.chain(all("servers").filter(|it| it["state"] == "up" && it["labels"][0] == "ssd"));
            names = up.filter_map(|it| it["name"].as_str().map(str::to_owned)).collect();
            names.sort_by_key(|name| {
                (!["master-1", "master-2", "master-3"].contains(&name.as_str()), name.clone())
            });
            Ok(names.len() == 5 && all("masters").any(|it| it["role"] == "leader"))
        });
        waited.map(|()| names).with_context(|| format!("the last status was {last}"))
    }
}
