//! Callers that the servers must refuse, and count.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};

use super::{Bed, all, expect_content, wait_until_after};
use crate::extra_mount::ExtraMount;
use crate::shell;
use crate::suite::testbed::{LIMIT, eventually, write_synced};
use crate::suite::upgrade::servers;

/// Plaintext, an expired certificate and a foreign one, at a master and at a chunkserver.
pub(super) fn untrusted_peers(bed: &mut Bed<'_>) -> Result<()> {
    let expired = bed.issue("brief", "admin", &["--lifetime", "5s"])?;
    let expiry = SystemTime::now() + Duration::from_secs(6);
    let (foreign, foreign_key) = bed.openssl_ca("foreign")?;
    let targets = ["master-1", "chunkserver-1"].map(|name| [name.to_owned()]);
    for server in &targets {
        let address = bed.address(&server[0])?;
        bed.denies(server, "plaintext", || send_plaintext(&address))?;
        bed.denies(server, "unknown_ca", || present(&address, &foreign, &foreign_key))?;
    }
    wait_until_after(expiry)?;
    for server in &targets {
        bed.denies(server, "expired", || present(&bed.address(&server[0])?, &expired, &expired))?;
    }
    bed.cluster.refuses(&["cert", "list", "--cert-file", &expired], "expired")
}

/// Sends an empty Hello without TLS, and expects an error that says why it is refused.
fn send_plaintext(address: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(&empty_hello())?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    let reply = String::from_utf8_lossy(&reply);
    ensure!(reply.contains("requires TLS"), "the reply is {reply:?}");
    Ok(())
}

/// Returns a frame of kind 1 without a body; see docs/formats/frame.md.
fn empty_hello() -> Vec<u8> {
    let mut frame = b"MNG1\x01".to_vec();
    frame.resize(28, 0);
    frame.extend(crc32c::crc32c(&frame).to_le_bytes());
    frame
}

/// Presents a certificate with openssl, since MooseNG's own callers would not offer one that they know to be useless.
fn present(address: &str, certificate: &str, key: &str) -> Result<()> {
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-quiet", "-connect", address, "-cert", certificate, "-key", key]);
    let done = shell::finish(&mut openssl, LIMIT)?;
    ensure!(done.stderr.contains("alert"), "no TLS alert: {}", done.stderr);
    Ok(())
}

/// Revokes a mount, an administrator and a chunkserver, and restarts all servers.
pub(super) fn revocation(bed: &mut Bed<'_>) -> Result<()> {
    let masters = all("master");
    let (alice, laptop) = (bed.issue("alice", "admin", &[])?, bed.issue("laptop", "client", &[])?);
    let mount = ExtraMount::start_with_certificate(&bed.cluster, "laptop", &laptop)?;
    let content = crate::random::Random::seeded(bed.seed).bytes(300_000);
    write_synced(&mount.point().join("before"), &content)?;
    bed.wait_for("laptop", |it| it.connected)?;
    let revoke = |name, flags: &[&str]| {
        bed.cluster.admin(&[&["cert", "revoke", name, "--yes"], flags].concat()).map(drop)
    };
    // The mount connects again only because its open connections are closed.
    bed.denies(&masters, "revoked", || revoke("laptop", &["--cert-file", &alice]))?;
    // The mount may cache the write under a lease that it still holds.
    ensure!(
        write_synced(&mount.point().join("after"), &content).is_err(),
        "a revoked mount has synced a file"
    );
    drop(mount);
    eventually("the event", || {
        let events = bed.cluster.admin(&["events", "--kind", "admin"])?;
        let names_both = |line: &str| ["revoked", "laptop", "alice"].iter().all(|word| line.contains(word));
        ensure!(events.lines().any(names_both), "{events}");
        Ok(())
    })?;
    revoke("alice", &[])?;
    bed.cluster.refuses(&["cert", "list", "--cert-file", &alice], "revoked")?;
    bed.denies(&masters, "revoked", || revoke("chunkserver-3", &[]))?;
    bed.wait_for_status("servers  2 of 3 up")?;

    servers().try_for_each(|name| bed.cluster.kill(&name))?;
    bed.restart_servers()?;
    bed.wait_for_status("masters  3 of 3 up")?;
    // The counters have restarted, and only the chunkserver has tried to connect since.
    bed.denies(&masters, "revoked", || Ok(()))?;
    bed.wait_for_status("servers  2 of 3 up")?;
    bed.cluster.refuses(&["cert", "list", "--cert-file", &alice], "revoked")?;
    ensure!(
        ExtraMount::start_with_certificate(&bed.cluster, "laptop", &laptop).is_err(),
        "the mount is admitted"
    );
    ensure!(!bed.mounted("after").exists(), "the revoked mount's file was created");
    expect_content(&bed.mounted("before"), &content)
}
