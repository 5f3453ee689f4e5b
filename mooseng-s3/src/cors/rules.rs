//! Checks and applies CORS rules. Pure.

use hyper::HeaderMap;
use hyper::header::{self, HeaderValue};
use s3s::S3Result;
use s3s::dto::CORSRule;

use crate::error::require;

const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

pub(super) fn check(rules: &[CORSRule]) -> S3Result<()> {
    require!((1..=RULES_MAX).contains(&rules.len()), MalformedXML, "Give 1 to {RULES_MAX} rules.");
    for rule in rules {
        let are_known = rule.allowed_methods.iter().all(|method| METHODS.contains(&&method[..]));
        require!(are_known, InvalidRequest, "A rule allows only the methods {}.", METHODS.join(", "));
        let mut patterns = rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten());
        require!(
            patterns.all(|pattern| pattern.matches('*').count() <= 1),
            InvalidRequest,
            "An origin or a header has at most one *."
        );
        let mut exposed = rule.expose_headers.iter().flatten();
        require!(
            exposed.all(|name| header::HeaderName::try_from(name.trim()).is_ok()),
            InvalidRequest,
            "An exposed header is no name."
        );
    }
    Ok(())
}

fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.trim().to_ascii_lowercase();
    let text = text.to_ascii_lowercase();
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

/// What a page wants to do.
pub(super) struct CorsRequest {
    pub(super) origin: String,
    pub(super) method: String,
    /// Separated by commas.
    pub(super) headers: String,
}

impl CorsRequest {
    fn is_allowed(&self, rule: &CORSRule) -> bool {
        let allows_header =
            |name: &str| rule.allowed_headers.iter().flatten().any(|pattern| matches(pattern, name));
        rule.allowed_origins.iter().any(|pattern| matches(pattern, &self.origin))
            && rule.allowed_methods.contains(&self.method)
            && self.headers.split(',').map(str::trim).filter(|name| !name.is_empty()).all(allows_header)
    }

    /// Returns the headers of the response, by the first rule that allows it.
    pub(super) fn granted_by(&self, rules: &[CORSRule]) -> Option<HeaderMap> {
        let rule = rules.iter().find(|rule| self.is_allowed(rule))?;
        let is_public = rule.allowed_origins.iter().any(|pattern| pattern.trim() == "*");
        let exposed: Vec<_> = rule.expose_headers.iter().flatten().map(|name| name.trim()).collect();
        // An empty value means that the header is left out.
        let all = [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, if is_public { "*".into() } else { self.origin.clone() }),
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, if is_public { "" } else { "true" }.into()),
            (header::ACCESS_CONTROL_ALLOW_METHODS, rule.allowed_methods.join(", ")),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.clone()),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed.join(", ")),
            (
                header::ACCESS_CONTROL_MAX_AGE,
                rule.max_age_seconds.map(|seconds| seconds.to_string()).unwrap_or_default(),
            ),
            (header::VARY, "Origin, Access-Control-Request-Headers, Access-Control-Request-Method".into()),
        ];
        let set = all.into_iter().filter(|(_, value)| !value.is_empty());
        Some(
            set.filter_map(|(name, value)| Some((name, HeaderValue::from_bytes(value.as_bytes()).ok()?)))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(origin: &str, method: &str, header: &str) -> CORSRule {
        CORSRule {
            allowed_origins: vec![origin.into()],
            allowed_methods: vec![method.into()],
            allowed_headers: Some(vec![header.into()]),
            ..Default::default()
        }
    }

    #[test]
    fn one_rule_must_allow_all_of_a_request() {
        let rules = [rule("https://*.example.com", "PUT", "X-Amz-*"), rule("*", "GET", "range")];
        let allowed = |origin: &str, method: &str, headers: &str| {
            let request =
                CorsRequest { origin: origin.into(), method: method.into(), headers: headers.into() };
            request.granted_by(&rules).map(|headers| headers[header::ACCESS_CONTROL_ALLOW_ORIGIN].clone())
        };
        assert_eq!(
            allowed("https://a.example.com", "PUT", "x-amz-date, x-amz-acl").unwrap(),
            "https://a.example.com"
        );
        assert_eq!(allowed("null", "GET", "Range").unwrap(), "*");
        assert_eq!(allowed("https://a.example.com", "PUT", "x-amz-date, range"), None);
        assert_eq!(allowed("https://a.example.com.evil.test", "PUT", ""), None);
        assert!(
            check(&rules).is_ok()
                && check(&[rule("**", "GET", "")]).is_err()
                && check(&[rule("*", "get", "")]).is_err()
        );
    }
}
