//! Cancellable connection setup. A host that is down never responds, and a hung process accepts but never replies.

use std::time::Duration;

use mooseng_env::waits;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;

/// Connects to `address` ("host:port") with mutual authentication. After every `slice` without progress, `keep_waiting`
/// decides whether to continue.
pub(super) fn dial(
    address: &str,
    caller: &Caller,
    slice: Duration,
    keep_waiting: impl Fn() -> bool,
) -> Result<(FrameStream, pb::HelloReply), CallError> {
    waits::begin();
    FrameStream::connect_while(address, caller, Duration::MAX, slice, &mut || keep_waiting())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::net::TcpListener;

    use mooseng_env::SystemEntropy;
    use mooseng_env::reserved_port::ReservedPort;
    use mooseng_protocol::principal::PrincipalKey;
    use mooseng_protocol::status::TransportError;

    use super::*;
    use crate::runtime::credentials::Credentials;
    use crate::runtime::wire::Identity;

    const SLICE: Duration = Duration::from_millis(5);

    fn caller() -> Caller {
        let options = crate::common::config::ClientOptions::default();
        let credentials = Credentials::open(&options, Some(PrincipalKey::new(&[7; 32]))).unwrap();
        Identity::of(
            &options,
            credentials,
            &SystemEntropy,
            std::sync::Arc::new(mooseng_env::SystemClock::default()),
        )
        .caller()
    }

    #[test]
    fn dial_of_silent_peer_can_be_cancelled() {
        let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
        let requested_at = Cell::new(0);
        let keep_waiting = || requested_at.replace(requested_at.get() + 1) < 3;
        let outcome = dial(&frozen.local_addr().unwrap().to_string(), &caller(), SLICE, keep_waiting);
        assert!(matches!(outcome, Err(CallError::Transport(TransportError::TimedOut { .. }))), "{outcome:?}");
        assert_eq!(requested_at.get(), 4);
    }

    #[test]
    fn dial_of_closed_port_fails_at_once() {
        let closed = ReservedPort::new().unwrap();
        let outcome = dial(&closed.address(), &caller(), Duration::from_secs(60), || true);
        assert!(matches!(outcome, Err(CallError::Transport(TransportError::Io { .. }))), "{outcome:?}");
    }
}
