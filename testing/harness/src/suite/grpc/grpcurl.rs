//! Calls a master and a chunkserver with `grpcurl`, which knows the services only by reflection.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Context, LIMIT, cluster_status, disk, master};
use crate::cluster::Cluster;
use crate::{shell, wait};

const ADMIN: &str = "mooseng.v1.Admin";
const CHUNKSERVER_ADMIN: &str = "mooseng.v1.ChunkserverAdmin";
const SETTING: &str = r#"{"name": "balance_percent", "value": "37%"}"#;

/// Looks in `PATH`, and where `.ci/run` installs it.
pub(super) fn find(context: &Context) -> Option<PathBuf> {
    let installed = context.root.join("target/tools/ci/bin/grpcurl");
    shell::has_program("grpcurl").then(|| "grpcurl".into()).or(installed.is_file().then_some(installed))
}

/// `grpcurl` and the address that it calls.
#[derive(Clone)]
struct Peer<'a> {
    program: &'a Path,
    address: String,
    /// The options that select TLS and a client certificate.
    security: Vec<String>,
}

impl Peer<'_> {
    fn in_plaintext(&self) -> Self {
        Self { security: vec!["-plaintext".into()], ..self.clone() }
    }

    fn with_certificate(&self, file: &str) -> Self {
        let mut peer = self.clone();
        peer.security.extend(["-cert", file, "-key", file].map(String::from));
        peer
    }

    fn command(&self, flags: &[&str], words: &[&str]) -> Command {
        let mut command = Command::new(self.program);
        command.args(&self.security).args(flags).arg(&self.address).args(words);
        command
    }

    fn ask(&self, words: &[&str]) -> Result<String> {
        shell::stdout_within(&mut self.command(&[], words), LIMIT)
    }

    /// Returns the reply, or the text of the error.
    fn call(&self, token: Option<&str>, method: &str, request: &str) -> Result<Result<Value, String>> {
        let header = token.map(|token| format!("authorization: Bearer {token}"));
        let mut flags = vec!["-d", request];
        flags.extend(header.iter().flat_map(|header| ["-H", header]));
        let done = shell::finish(&mut self.command(&flags, &[method]), LIMIT)?;
        Ok(if done.status.success() { Ok(serde_json::from_str(&done.stdout)?) } else { Err(done.stderr) })
    }

    fn reply(&self, token: Option<&str>, method: &str, request: &str) -> Result<Value> {
        self.call(token, method, request)?.map_err(|error| anyhow::anyhow!("{method}: {error}"))
    }

    fn refuses(&self, token: Option<&str>, method: &str, request: &str, expected: [&str; 2]) -> Result<()> {
        let result = self.call(token, method, request)?;
        let is_expected =
            result.as_ref().is_err_and(|error| expected.iter().all(|text| error.contains(text)));
        ensure!(is_expected, "{method} at {}: expected {expected:?}, got {result:?}", self.address);
        Ok(())
    }
}

pub(super) fn check(context: &Context, program: &Path, cluster: &mut Cluster) -> Result<()> {
    let authorities = context.scratch.join("ca.crt").to_string_lossy().into_owned();
    fs::write(&authorities, shell::stdout(&mut cluster.mooseng(&["cert", "ca", "show", "--pem"]))?)?;
    let peer = |address| Peer { program, address, security: vec!["-cacert".into(), authorities.clone()] };
    let status = cluster_status(cluster)?;
    let server = status["servers"].as_array().into_iter().flatten().find(|it| it["name"] == "chunkserver-1");
    let server = peer(server.and_then(|it| it["address"].as_str()).context("no chunkserver-1")?.to_owned());
    let (leader, follower) = (peer(master(cluster, "leader")?.1), peer(master(cluster, "follower")?.1));
    for (peer, service, method) in
        [(&leader, ADMIN, "ClusterStatus"), (&server, CHUNKSERVER_ADMIN, "ListDisks")]
    {
        describes_itself(peer, service, method)?;
        let method = format!("{service}/{method}");
        needs_a_valid_token(context, cluster, peer, &method)?;
        accepts_an_admin_certificate(context, cluster, peer, &method)?;
        refuses_plaintext(&peer.in_plaintext())?;
    }
    let token = token(cluster, &[])?;
    let token = Some(token.as_str());
    let disks = server.reply(token, "mooseng.v1.ChunkserverAdmin/ListDisks", "{}")?;
    ensure!(disks["disks"][0]["path"] == disk(cluster, 1), "{disks}");
    let change = "mooseng.v1.Admin/ChangeSetting";
    leader.refuses(None, change, SETTING, ["Unauthenticated", "no token"])?;
    follower.refuses(token, change, SETTING, ["Unavailable", &leader.address])?;
    let percent = || shell::stdout(&mut cluster.mooseng(&["config", "get", "balance_percent"]));
    ensure!(!percent()?.contains("37%"), "a refused call changed a setting");
    leader.reply(token, change, SETTING)?;
    ensure!(percent()?.contains("37%"), "the setting did not change");
    leader.refuses(token, "mooseng.v1.Metadata/StatFs", "{}", ["Unimplemented", ADMIN])?;
    set_mode(cluster, "optional")?;
    server.in_plaintext().reply(token, "mooseng.v1.ChunkserverAdmin/ListDisks", "{}")?;
    let facade = peer(format!("127.0.0.1:{}", context.port_base + 10)).in_plaintext();
    facade_is_unchanged(&facade, cluster)?;
    set_mode(cluster, "required")?;
    refuses_plaintext(&facade)
}

fn set_mode(cluster: &Cluster, mode: &str) -> Result<()> {
    shell::stdout_within(&mut cluster.mooseng(&["tls", "set", mode]), LIMIT).map(drop)
}

/// Reflection is the first call of `grpcurl`, and is refused like any other.
fn refuses_plaintext(peer: &Peer<'_>) -> Result<()> {
    peer.refuses(None, "mooseng.v1.Admin/ClusterStatus", "{}", ["Unauthenticated", "requires TLS"])
}

fn accepts_an_admin_certificate(
    context: &Context,
    cluster: &Cluster,
    peer: &Peer<'_>,
    method: &str,
) -> Result<()> {
    let issue = |name: &str, role: &str| -> Result<String> {
        let file = context.scratch.join(format!("{name}.pem")).to_string_lossy().into_owned();
        shell::stdout(
            &mut cluster.mooseng(&["cert", "issue", name, "--role", role, "--force", "--output", &file]),
        )?;
        Ok(file)
    };
    let client = peer.with_certificate(&issue("grpc-client", "client")?);
    client.refuses(None, method, "{}", ["PermissionDenied", "role client"])?;
    let file = issue("grpc-admin", "admin")?;
    let admin = peer.with_certificate(&file);
    admin.reply(None, method, "{}")?;
    let (_, leader) = master(cluster, "leader")?;
    let mut command = cluster.mooseng(&["--transport", "grpc", "--master", &leader, "--cert-file", &file]);
    shell::stdout_within(command.args(["disk", "show", "chunkserver-1", &disk(cluster, 1)]), LIMIT)?;
    shell::stdout(&mut cluster.mooseng(&["cert", "revoke", "grpc-admin", "--yes"]))?;
    wait::until(LIMIT, "a revoked certificate to be refused", || Ok(admin.call(None, method, "{}")?.is_err()))
}

fn describes_itself(peer: &Peer<'_>, service: &str, method: &str) -> Result<()> {
    let listed = peer.ask(&["list"])?;
    let own: Vec<&str> = listed.lines().filter(|name| !name.starts_with("grpc.")).collect();
    ensure!(own == [service] && listed.contains("grpc.health.v1.Health"), "{listed}");
    let described = peer.ask(&["describe"])?;
    ensure!(described.contains(&format!("rpc {method} (")), "{described}");
    for name in ["", service] {
        let health =
            peer.reply(None, "grpc.health.v1.Health/Check", &format!(r#"{{"service": "{name}"}}"#))?;
        ensure!(health["status"] == "SERVING", "{health}");
    }
    Ok(())
}

fn token(cluster: &Cluster, flags: &[&str]) -> Result<String> {
    Ok(shell::stdout(cluster.mooseng(&["grpc", "token"]).args(flags))?.trim().to_owned())
}

fn needs_a_valid_token(context: &Context, cluster: &Cluster, peer: &Peer<'_>, method: &str) -> Result<()> {
    let short_lived = token(cluster, &["--ttl", "1s"])?;
    let foreign_key = context.scratch.join("foreign.key");
    fs::write(&foreign_key, "5a".repeat(32))?;
    let with_key = |key: &Path| token(cluster, &["--key-file", &key.to_string_lossy()]);
    peer.refuses(None, method, "{}", ["Unauthenticated", "no token"])?;
    for (token, expected) in [
        ("secret".to_owned(), ["Unauthenticated", "malformed"]),
        (with_key(&foreign_key)?, ["Unauthenticated", "not signed"]),
        (with_key(&cluster.data().join("client.key"))?, ["PermissionDenied", "client key"]),
        (token(cluster, &["--method", "Upgrade"])?, ["PermissionDenied", "only for the method Upgrade"]),
    ] {
        peer.refuses(Some(&token), method, "{}", expected)?;
    }
    peer.reply(Some(&token(cluster, &["--method", method])?), method, "{}")?;
    wait::until(LIMIT, "a token to expire", || Ok(peer.call(Some(&short_lived), method, "{}")?.is_err()))?;
    peer.refuses(Some(&short_lived), method, "{}", ["Unauthenticated", "expired"])
}

/// A new cluster has no facade. With `grpc_listen`, it serves what it always has without a token, and nothing more.
fn facade_is_unchanged(facade: &Peer<'_>, cluster: &mut Cluster) -> Result<()> {
    let (name, _) = master(cluster, "follower")?;
    let path = cluster.config(&name);
    let config = fs::read_to_string(&path)?;
    ensure!(!config.contains("grpc_listen"), "{config}");
    fs::write(&path, format!("grpc_listen = \"{}\"\n{config}", facade.address))?;
    cluster.replace(&name, |_| Ok(()))?;
    crate::status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    facade.reply(None, "mooseng.v1.Admin/ClusterStatus", "{}")?;
    ensure!(facade.ask(&["list"])?.contains("mooseng.v1.Metadata"), "the facade lacks the namespace");
    let token = token(cluster, &[])?;
    for method in ["ChangeSetting", "SetClass", "RescueChunk", "ListSessions"] {
        facade.refuses(
            Some(&token),
            &format!("{ADMIN}/{method}"),
            "{}",
            ["PermissionDenied", "grpc_listen"],
        )?;
    }
    Ok(())
}
