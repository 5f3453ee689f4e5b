//! Decides who may use the web view; pure.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use mooseng_env::secret::Secret;
use ring::hmac;

/// The rule for a listener.
#[derive(Debug)]
pub(super) enum Access {
    /// On loopback, a request needs no token, but its `Host` must name this machine. A page of another site can make
    /// the browser send a request here by rebinding its own name, and is refused because that name is then in `Host`.
    /// Only a request with this token sees paths, since the file permissions hide them from some local users.
    Local(Secret),
    /// Requests for data must carry this token.
    Token(Secret),
}

/// What a request may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Viewer {
    /// A local user without the token sees no paths.
    Guest,
    Administrator,
}

impl Access {
    /// Whether a request may be answered at all.
    pub(super) fn allows_host(&self, headers: &HeaderMap) -> bool {
        let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        matches!(self, Self::Token(_)) || host.is_some_and(|host| is_local(host.host()))
    }

    /// Returns `None` if a request may see none of the cluster's data.
    pub(super) fn viewer(&self, headers: &HeaderMap) -> Option<Viewer> {
        let (Self::Local(token) | Self::Token(token)) = self;
        let credentials =
            headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
        let given = credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        if given.and_then(|(_, given)| Secret::parse(given)).is_some_and(|given| is_same(&given, token)) {
            return Some(Viewer::Administrator);
        }
        matches!(self, Self::Local(_)).then_some(Viewer::Guest)
    }
}

fn is_local(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|address| address.to_canonical().is_loopback())
}

/// Compares in constant time. Equal secrets are equal HMAC keys, so one verifies the tag that the other has signed.
fn is_same(one: &Secret, other: &Secret) -> bool {
    let key = |secret: &Secret| hmac::Key::new(hmac::HMAC_SHA256, secret.bytes());
    hmac::verify(&key(one), &[], hmac::sign(&key(other), &[]).as_ref()).is_ok()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn headers(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    fn local() -> Access {
        Access::Local(Secret::parse(&"5a".repeat(32)).unwrap())
    }

    #[test]
    fn local_user_is_a_guest_without_the_token() {
        let viewer = |digits: &str| {
            local().viewer(&headers(header::AUTHORIZATION, &format!("Bearer {}", digits.repeat(32))))
        };
        assert_eq!([viewer("5a"), viewer("5b")], [Some(Viewer::Administrator), Some(Viewer::Guest)]);
        assert_eq!(local().viewer(&HeaderMap::new()), Some(Viewer::Guest));
    }

    #[test]
    fn loopback_answers_only_its_own_names() {
        let allows = |host: &str| local().allows_host(&headers(header::HOST, host));
        for host in ["localhost", "LocalHost:8000", "127.0.0.1:9414", "127.0.3.1", "[::1]:9414"] {
            assert!(allows(host), "{host}");
        }
        for host in
            ["", "example.org", "127.0.0.1.example.org:9414", "localhost.example.org", "192.0.2.1", "a b"]
        {
            assert!(!allows(host), "{host}");
        }
        assert!(!local().allows_host(&HeaderMap::new()));
    }

    #[test]
    fn data_needs_the_whole_token() {
        let token = "5a".repeat(32);
        let access = Access::Token(Secret::parse(&token).unwrap());
        let allows = |value: String| access.viewer(&headers(header::AUTHORIZATION, &value)).is_some();
        assert!(allows(format!("Bearer {token}")) && allows(format!("bearer {token}")));
        let prefix = "5a".repeat(31);
        for value in
            [format!("Bearer {prefix}5b"), format!("Bearer {prefix}"), format!("Basic {token}"), token]
        {
            assert!(!allows(value.clone()), "{value}");
        }
        assert!(access.viewer(&HeaderMap::new()).is_none());
        assert!(
            access.allows_host(&headers(header::HOST, "example.org")),
            "a reverse proxy may pass any name"
        );
    }
}
