//! Finds the bucket that a request names in its `Host` header or its path. Pure.

use std::net::IpAddr;

use hyper::HeaderMap;
use hyper::http::request::Parts;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};

/// The names under which clients know the gateway, in lower case.
#[derive(Clone)]
pub(crate) struct Domains(Vec<String>);

/// What a request is about. Either name may be empty.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// Whether the host names the bucket.
    pub(crate) is_in_host: bool,
}

/// Returns the name in a `Host` header or an address, in lower case. An IP address has none.
pub(crate) fn name_in(host: &str) -> Option<String> {
    let name = host.trim().split(':').next()?.trim_end_matches('.');
    let is_name = !name.is_empty() && !name.starts_with('[') && name.parse::<IpAddr>().is_err();
    is_name.then(|| name.to_ascii_lowercase())
}

/// Returns the URL under which the client reaches a path. `own_url` supplies what its headers do not say.
pub(crate) fn absolute_url(own_url: &str, headers: &HeaderMap, path: &str) -> String {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let (own_scheme, own_host) = own_url.split_once("://").unwrap_or_default();
    // A proxy may have ended the client's TLS.
    let scheme = match header("x-forwarded-proto") {
        Some(scheme @ ("http" | "https")) => scheme,
        _ => own_scheme,
    };
    format!("{scheme}://{}{path}", header("host").unwrap_or(own_host))
}

impl Domains {
    pub(crate) fn new<'a>(hosts: impl IntoIterator<Item = &'a String>) -> Self {
        Self(hosts.into_iter().filter_map(|host| name_in(host)).collect())
    }

    /// Returns the bucket that precedes the longest matching domain in a name. The result is empty if the name is the
    /// domain itself, and `None` if no domain matches.
    fn bucket_in<'a>(&self, name: &'a str) -> Option<&'a str> {
        let before = |domain: &String| match name.strip_suffix(domain.as_str())? {
            "" => Some(""),
            labels => labels.strip_suffix('.'),
        };
        self.0.iter().filter_map(before).min_by_key(|bucket| bucket.len())
    }

    pub(crate) fn target(&self, head: &Parts) -> Target {
        let host = head.headers.get("host").and_then(|host| name_in(host.to_str().ok()?)).unwrap_or_default();
        let path = urlencoding::decode_binary(head.uri.path().as_bytes());
        let path = String::from_utf8_lossy(path.strip_prefix(b"/").unwrap_or_default());
        let in_host = self.bucket_in(&host).filter(|bucket| !bucket.is_empty());
        let (bucket, key) = match in_host {
            Some(bucket) => (bucket, &*path),
            None => path.split_once('/').unwrap_or((&*path, "")),
        };
        Target { bucket: bucket.into(), key: key.into(), is_in_host: in_host.is_some() }
    }

    /// Returns the buckets that a host outside the domains may stand for: `one` and `one.two` for `one.two.org`.
    pub(crate) fn possible_buckets(&self, host: &str) -> Vec<String> {
        let name = name_in(host).filter(|name| self.bucket_in(name).is_none()).unwrap_or_default();
        let leading = name.match_indices('.').map(|(at, _)| &name[..at]);
        leading.filter(|labels| s3s::path::check_bucket_name(labels)).map(Into::into).collect()
    }
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let name = name_in(host).unwrap_or_default();
        Ok(match self.bucket_in(&name) {
            None | Some("") => VirtualHost::new(host),
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket.to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::tests::head;

    #[test]
    fn url_is_the_one_that_the_client_has_used() {
        let url = |headers| absolute_url("http://own:9400", &head("POST", "/", headers).headers, "/b/k");
        assert_eq!(url(&[]), "http://own:9400/b/k");
        assert_eq!(url(&[("host", "s3.example"), ("x-forwarded-proto", "https")]), "https://s3.example/b/k");
        assert_eq!(url(&[("host", "[::1]:80"), ("x-forwarded-proto", "other")]), "http://[::1]:80/b/k");
    }

    #[test]
    fn host_names_a_bucket_only_below_a_domain() {
        let domains = Domains::new(&["S3.example:9400", "eu.s3.example", "[::1]:9400"].map(String::from));
        let bucket = |host| domains.parse_host_header(host).unwrap().bucket().map(String::from);
        for host in ["s3.example", "EU.s3.example.:443", "xs3.example", "localhost:9400", "[::1]"] {
            assert_eq!(bucket(host), None, "{host}");
        }
        for host in ["my.logs.s3.example:9400", "My.Logs.eu.s3.example"] {
            assert_eq!((bucket(host).unwrap(), domains.possible_buckets(host)), ("my.logs".into(), vec![]));
        }
        assert_eq!(domains.possible_buckets("logs.s3.other:9400"), ["logs", "logs.s3"]);
        assert!(domains.possible_buckets("192.168.100.200:9400").is_empty());
    }
}
