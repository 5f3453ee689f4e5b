//! `mooseng cluster restore-policy`: hands a chunkserver's policy record to a master that it cannot verify.
//!
//! The *record* is the encrypted copy of the latest security policy that chunkservers store. Restored masters can
//! regain the policy from it; see `docs/design/restore.md`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, IdentityFile};
use mooseng_protocol::transport::FrameStream;

use crate::output;

/// Covers an election.
const TIMEOUT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    /// A chunkserver's identity file
    file: PathBuf,
    /// The restored leader. It is not verified, and receives the CA's key, encrypted under the cluster key
    #[arg(long, value_name = "HOST:PORT")]
    to: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &PolicyArgs) -> anyhow::Result<ExitCode> {
    let shown = output::path(&args.file);
    let file = IdentityFile::load(&args.file)?.with_context(|| format!("{shown} does not exist"))?;
    let policy = file.policy.filter(|policy| !policy.record.is_empty());
    let policy = policy
        .with_context(|| format!("{shown} has no policy record: use the identity file of a chunkserver"))?;
    let clock = SystemClock::default();
    let mut reinstated = false;
    // A master accepts the record until it has applied it, and rejects it from then on. A rejection after an acceptance
    // therefore means success, and one at the first attempt that the master does not need the record.
    loop {
        match FrameStream::send_record(&args.to, &tls::unverified_client_config(), &policy, TIMEOUT) {
            Ok(()) if clock.monotonic() < TIMEOUT => reinstated = true,
            Ok(()) => bail!("{} has not applied the policy: check that it is the leader", args.to),
            Err(CallError::Rejected { .. }) => break,
            Err(error) => return Err(error).with_context(|| format!("hand over the policy in {shown}")),
        }
        clock.sleep(PAUSE);
    }
    match (args.json, reinstated) {
        (true, _) => output::json(&serde_json::json!({ "reinstated": reinstated }))?,
        (false, true) => output::line("the security policy was reinstated"),
        (false, false) => output::line(
            "nothing was changed: the masters have seen this policy, or have no restore to confirm",
        ),
    }
    Ok(ExitCode::SUCCESS)
}
