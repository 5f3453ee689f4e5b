//! Writes renewed certificates to the Secret, and notices if they do not stay there.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::{Certificate, api};
use crate::config::Config;

/// The kubelet usually shows a change of the Secret in the pod's files within two minutes.
const SHOWN_WITHIN: Duration = Duration::from_secs(600);

/// The writer of both certificates.
#[derive(Debug, Default)]
pub(crate) struct Publisher {
    client: LastPatch,
    admin: LastPatch,
}

impl Publisher {
    /// Fails for as long as the Secret lacks a renewed certificate that it should have by now.
    pub(crate) fn publish(&mut self, config: &Config) -> Result<()> {
        let Some(name) = &config.secret_name else { return Ok(()) };
        let client = publish(config, name, Certificate::Client, &mut self.client);
        let admin = publish(config, name, Certificate::Admin, &mut self.admin);
        client?;
        admin
    }
}

fn publish(config: &Config, name: &str, certificate: Certificate, last: &mut LastPatch) -> Result<()> {
    let Some(patch) = certificate.renewal(config)? else { return Ok(()) };
    let send = || {
        api::patch_secret(&config.service_account, name, &patch)?;
        tracing::info!(secret = name, file = certificate.file(), "wrote a renewed certificate");
        Ok(())
    };
    last.send_if_due(&patch, Instant::now(), send)
        .with_context(|| format!("write the renewed {} to Secret {name}", certificate.file()))
}

/// The last patch of one certificate that the API server has accepted, and the time of its first acceptance.
#[derive(Debug, Default)]
struct LastPatch(Option<(String, Instant)>);

impl LastPatch {
    /// Sends a new patch at once. `patch` is what the pod's files of the Secret still need, so if the same one is still
    /// needed after `SHOWN_WITHIN`, the Secret has not kept it. It is then sent again, and the call fails.
    fn send_if_due(&mut self, patch: &str, now: Instant, send: impl FnOnce() -> Result<()>) -> Result<()> {
        let accepted = match &self.0 {
            Some((sent, accepted)) if sent == patch => *accepted,
            _ => {
                send()?;
                self.0 = Some((patch.to_owned(), now));
                return Ok(());
            }
        };
        if now.duration_since(accepted) >= SHOWN_WITHIN {
            // A patch applies only to the old content, so a second success shows that this content has come back.
            send()?;
            bail!("its old content had come back: exclude the Secret from tools that revert changes");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reverted_patch_is_sent_again_and_reported() {
        let start = Instant::now();
        let mut last = LastPatch::default();
        let mut sends_and_succeeds = |patch: &str, elapsed: Duration| {
            let mut is_sent = false;
            let result = last.send_if_due(patch, start + elapsed, || {
                is_sent = true;
                Ok(())
            });
            (is_sent, result.is_ok())
        };
        assert_eq!(sends_and_succeeds("first", Duration::ZERO), (true, true));
        assert_eq!(sends_and_succeeds("first", SHOWN_WITHIN / 2), (false, true));
        assert_eq!(sends_and_succeeds("first", SHOWN_WITHIN), (true, false));
        assert_eq!(sends_and_succeeds("second", SHOWN_WITHIN * 2), (true, true));
    }
}
