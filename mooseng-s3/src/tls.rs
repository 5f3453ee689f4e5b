//! The certificate for HTTPS, which is reloaded when its files change.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::config::Config;

const RELOAD_EVERY: Duration = Duration::from_secs(2);
const REMEDY: &str = "tls_certificate_file and tls_key_file must hold a certificate and its key, as PEM";

pub(crate) struct Certificate {
    /// The chain and the key.
    files: [PathBuf; 2],
    /// The last usable texts of the two files, and the acceptor that was built from them.
    loaded: Mutex<([String; 2], TlsAcceptor)>,
}

fn read([chain, key]: &[PathBuf; 2]) -> anyhow::Result<[String; 2]> {
    let read = |path| mooseng_env::text::read(path, mooseng_env::config::FILE_BYTES_MAX);
    Ok([read(chain)?, read(key)?])
}

fn acceptor([chain, key]: &[String; 2]) -> anyhow::Result<TlsAcceptor> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?;
    #[expect(deprecated, reason = "it lacks post-quantum key exchange, like the cluster's own connections")]
    let builder =
        rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config =
        builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_single_cert(chain, key)?;
    Ok(Arc::new(config).into())
}

impl Certificate {
    /// Returns `None` for a gateway that serves HTTP.
    pub(crate) fn load(config: &Config) -> anyhow::Result<Option<Arc<Self>>> {
        let Some(chain) = &config.tls_certificate_file else { return Ok(None) };
        // Without a key file, the certificate's file must also hold the key.
        let files = [chain, config.tls_key_file.as_ref().unwrap_or(chain)].map(PathBuf::clone);
        let texts = read(&files).context(REMEDY)?;
        let acceptor = acceptor(&texts).context(REMEDY)?;
        Ok(Some(Arc::new(Self { files, loaded: Mutex::new((texts, acceptor)) })))
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        self.loaded.lock().1.clone()
    }

    /// Keeps the old certificate unless the files have a new one with its key.
    fn reload(&self) -> anyhow::Result<()> {
        let texts = read(&self.files)?;
        if self.loaded.lock().0 != texts {
            let acceptor = acceptor(&texts)?;
            *self.loaded.lock() = (texts, acceptor);
            tracing::info!("loaded a new certificate");
        }
        Ok(())
    }

    /// Reloads the files every `RELOAD_EVERY`, and never returns.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut failures = 0_u64;
        loop {
            tokio::time::sleep(RELOAD_EVERY).await;
            let this = Arc::clone(&self);
            let Ok(Err(error)) = tokio::task::spawn_blocking(move || this.reload()).await else {
                failures = 0;
                continue;
            };
            failures += 1;
            // The two files are not replaced at the same moment, so a single failure is normal. Only the second in a
            // row is logged.
            if failures == 2 {
                tracing::warn!("keeping the old certificate; {REMEDY}: {error:#}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn half_of_a_renewal_leaves_the_old_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let [chain, key] = ["crt", "key"].map(|name| directory.path().join(name));
        let [old, new] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["s3".to_owned()]).unwrap());
        fs::write(&chain, old.cert.pem()).unwrap();
        fs::write(&key, old.signing_key.serialize_pem()).unwrap();
        let config = Config {
            tls_certificate_file: Some(chain.clone()),
            tls_key_file: Some(key.clone()),
            ..Config::default()
        };
        let certificate = Certificate::load(&config).unwrap().unwrap();
        fs::write(&chain, new.cert.pem()).unwrap();
        assert!(certificate.reload().is_err() && certificate.loaded.lock().0[0] == old.cert.pem());
        fs::write(&key, new.signing_key.serialize_pem()).unwrap();
        assert!(certificate.reload().is_ok() && certificate.loaded.lock().0[0] == new.cert.pem());
    }
}
