//! Waits for a listen address that the machine gets after the daemon has started, as from DHCP or a VPN.

use std::time::Duration;

use crate::config::check_local;
use crate::daemon::notify;
use crate::{Clock as _, SystemClock};

/// The time between two attempts.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Attempts between two warnings.
const ATTEMPTS_PER_WARNING: u64 = 60;

/// Returns the configuration once this machine has its `listen` address. It is reloaded meanwhile, because the address
/// may be wrong. Call this before handling signals, so that they end the wait.
pub fn wait<C, E>(mut config: C, listen: impl Fn(&C) -> &str, reload: impl Fn() -> Result<C, E>) -> C {
    let mut attempts = 0;
    while let Err(error) = check_local("listen", listen(&config)) {
        if attempts % ATTEMPTS_PER_WARNING == 0 {
            tracing::warn!(%error, "waiting for the listen address");
            // A unit that is still starting would hold up the boot, and the login that could correct the address.
            notify(&format!("READY=1\nSTATUS=waiting for the address {}", listen(&config)));
        }
        attempts += 1;
        SystemClock::default().sleep(RETRY_PAUSE);
        // An editor may have written half of the file.
        config = reload().unwrap_or(config);
    }
    if attempts > 0 {
        notify("STATUS=");
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unusable_address_is_waited_for() {
        let wait_for = |first: &'static str| wait(first, |address| address, || Ok::<_, ()>("127.0.0.1:2"));
        assert_eq!(wait_for("127.0.0.1:1"), "127.0.0.1:1");
        assert_eq!(wait_for("unresolvable"), "127.0.0.1:2");
    }
}
