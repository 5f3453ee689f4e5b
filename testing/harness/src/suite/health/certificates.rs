//! Lets a certificate expire, and checks that administrative requests are recorded wherever they are executed.

use anyhow::{Context as _, Result, ensure};

use super::SERVERS;
use super::doctor::Doctor;

pub(super) fn let_one_expire(doctor: &mut Doctor) -> Result<()> {
    ensure!(doctor.json(&["status"])?["tls"]["mode"] == "required", "a new cluster must require TLS");
    let file = doctor.cluster.data().join("laptop.pem");
    let file = file.to_string_lossy();
    let issued = doctor.json(&[
        "cert",
        "issue",
        "laptop",
        "--role",
        "client",
        "--lifetime",
        "15s",
        "--output",
        &file,
    ])?;
    doctor.expect("CERTIFICATE_EXPIRING", "laptop")?;
    doctor.expect("CERTIFICATE_EXPIRED", "laptop")?;
    doctor.run(&["cert", "revoke", issued["certificate"]["id"].as_str().context("no node id")?, "--yes"])?;
    doctor.wait_event("admin", "certificate", "was revoked")?;
    doctor.wait_healthy()
}

pub(super) fn audit_a_chunkserver(doctor: &Doctor) -> Result<()> {
    for (verb, done) in [("pause", "was paused"), ("resume", "was resumed")] {
        doctor.run(&["scrub", verb, SERVERS[0]])?;
        doctor.wait_event("admin", SERVERS[0], done)?;
    }
    let events = doctor.events(&["--kind", "admin", "--subject", SERVERS[0]])?;
    let is_signed = |actor: &str| actor.starts_with("admin ") && actor.contains(" at 127.");
    ensure!(
        events.len() == 2 && events.iter().all(|it| it["actor"].as_str().is_some_and(is_signed)),
        "{events:?}"
    );
    Ok(())
}
