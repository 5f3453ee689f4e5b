//! Verifies a form's policy, and holds the form to it. Pure.
//!
//! A *form* is a browser's upload with POST. Its *policy* is a signed JSON document, in Base64, with an expiry and
//! conditions on the form's fields.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::SystemTime;

use s3s::post_policy::{PostPolicy, PostPolicyCondition as Condition};
use s3s::{S3Result, s3_error};

use crate::content::BODY_BYTES_MAX;
use crate::error::require;
use crate::signature::{self, Scope};

/// The fields of a form, by their names in lower case.
pub(super) type Fields = BTreeMap<String, String>;

/// The fields that hold the policy and its signature. They need no condition, and neither do those with one of the
/// `FREE_PREFIXES`.
const FREE: [&str; 4] = ["awsaccesskeyid", "policy", "signature", "x-amz-signature"];
const FREE_PREFIXES: [&str; 2] = ["x-amz-checksum-", "x-ignore-"];

enum Signer<'a> {
    Version2(&'a str),
    Version4(Scope),
}

/// A policy that has yet to be verified.
pub(super) struct Signed<'a> {
    policy: &'a str,
    signer: Signer<'a>,
    signature: &'a str,
}

impl<'a> Signed<'a> {
    pub(super) fn of(fields: &'a Fields) -> S3Result<Self> {
        let get = |name| {
            fields.get(name).ok_or_else(|| s3_error!(InvalidArgument, "The form lacks the field {name}."))
        };
        require!(
            FREE.iter().any(|name| fields.contains_key(*name)),
            AccessDenied,
            "The form has no signature."
        );
        let (signer, signature) = if let Some(credential) = fields.get("x-amz-credential") {
            require!(
                get("x-amz-algorithm")? == signature::ALGORITHM,
                InvalidRequest,
                "Please use AWS4-HMAC-SHA256."
            );
            (Signer::Version4(Scope::parse(credential)?), get("x-amz-signature")?)
        } else {
            (Signer::Version2(get("awsaccesskeyid")?), get("signature")?)
        };
        Ok(Self { policy: get("policy")?, signer, signature })
    }

    pub(super) fn access_key(&self) -> &str {
        match &self.signer {
            Signer::Version2(access_key) => access_key,
            Signer::Version4(scope) => &scope.access_key,
        }
    }

    pub(super) fn verify(&self, secret: &str) -> S3Result<PostPolicy> {
        match &self.signer {
            Signer::Version2(_) => {
                signature::verify_version_2(self.policy.as_bytes(), self.signature, secret)?
            }
            Signer::Version4(scope) => scope.verify(self.policy, self.signature, secret)?,
        }
        // A policy that does not decode becomes JSON's null, which fails the check below.
        let text = base64_simd::STANDARD.decode_to_vec(self.policy).unwrap_or_default();
        let json: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
        let has_time = json["expiration"].as_str().is_some_and(|time| time.contains('T'));
        require!(
            has_time,
            InvalidPolicyDocument,
            "A policy is JSON with an expiration such as 2030-01-01T12:00:00Z."
        );
        PostPolicy::from_base64(self.policy).map_err(|error| s3_error!(InvalidPolicyDocument, "{error}"))
    }
}

/// Checks that the form meets every condition of the policy, and that every field has a condition. Returns the lengths
/// that the file may have.
pub(super) fn check(
    policy: &PostPolicy,
    fields: &Fields,
    bucket: &str,
    now: SystemTime,
) -> S3Result<RangeInclusive<u64>> {
    require!(policy.expiration > now.into(), AccessDenied, "The form's policy has expired.");
    let value =
        |name: &str| if name == "bucket" { Some(bucket) } else { fields.get(name).map(String::as_str) };
    let mut lengths = 0..=BODY_BYTES_MAX;
    let mut covered = Vec::from(FREE);
    for condition in &policy.conditions {
        let (field, holds) = match condition {
            Condition::Eq { field, value: wanted } => (field, value(field).unwrap_or_default() == wanted),
            // The value may list several types, of which a browser takes the last, so each must have the prefix.
            Condition::StartsWith { field, prefix } if field == "content-type" => (
                field,
                value(field)
                    .unwrap_or_default()
                    .split(',')
                    .all(|value| value.trim_start().starts_with(prefix)),
            ),
            Condition::StartsWith { field, prefix } => {
                (field, value(field).unwrap_or_default().starts_with(prefix))
            }
            Condition::ContentLengthRange { min, max } => {
                lengths = *min.max(lengths.start())..=*max.min(lengths.end());
                continue;
            }
        };
        require!(holds, AccessDenied, "The field {field:?} is not as the policy demands.");
        covered.push(field);
    }
    for name in fields
        .keys()
        .map(String::as_str)
        .chain(["bucket"])
        .filter(|name| !FREE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
    {
        require!(
            covered.contains(&name),
            AccessDenied,
            "The policy has no condition for the field {name:?}."
        );
    }
    Ok(lengths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_may_do_only_what_its_policy_allows() {
        let conditions = r#"{"bucket": "b"}, ["starts-with", "$Key", "in/"], ["starts-with", "$content-type", "image/"],
                            ["content-length-range", 1, 9], ["content-length-range", 0, 5]"#;
        let policy = PostPolicy::from_json(&format!(
            r#"{{"expiration": "1970-01-02T00:00:00Z", "conditions": [{conditions}]}}"#
        ))
        .unwrap();
        let lengths = |changed: (&str, &str), bucket, now| {
            let fields = [("key", "in/a"), ("content-type", "image/png"), ("policy", ""), changed];
            check(&policy, &fields.map(|(name, value)| (name.into(), value.into())).into(), bucket, now).ok()
        };
        let harmless = ("x-ignore-a", "");
        let early = SystemTime::UNIX_EPOCH;
        assert_eq!(lengths(harmless, "b", early), Some(1..=5));
        assert_eq!(lengths(harmless, "b", SystemTime::now()), None);
        assert_eq!(lengths(("bucket", "b"), "other", early), None);
        for changed in [("key", "out/a"), ("content-type", "image/png, text/html"), ("x-amz-meta-a", "")] {
            assert_eq!(lengths(changed, "b", early), None, "{changed:?}");
        }
    }
}
