//! Checks tags, and converts between their forms.

use std::collections::BTreeSet;

use prost::Message;
use s3s::{S3Result, dto};

use crate::call::Call;
use crate::error::require;
use crate::xml;

const HEADER: &str = "x-amz-tagging";
pub(crate) const ON_OBJECT_MAX: usize = 10;
pub(crate) const ON_BUCKET_MAX: usize = 50;
const KEY_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Tag {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// Returns the tags in the order of their keys.
pub(crate) fn checked(
    pairs: impl IntoIterator<Item = (String, String)>,
    count_max: usize,
) -> S3Result<Vec<Tag>> {
    let mut tags: Vec<_> = pairs.into_iter().map(|(key, value)| Tag { key, value }).collect();
    require!(tags.len() <= count_max, InvalidTag, "There may be at most {count_max} tags.");
    for Tag { key, value } in &tags {
        let fits =
            (1..=KEY_CHARS_MAX).contains(&key.chars().count()) && value.chars().count() <= VALUE_CHARS_MAX;
        require!(
            fits,
            InvalidTag,
            "A tag's key has 1 to {KEY_CHARS_MAX} characters, and its value at most {VALUE_CHARS_MAX}."
        );
        require!(
            !key.contains(char::is_control) && !value.contains(char::is_control),
            InvalidTag,
            "A tag has no control characters."
        );
    }
    require!(
        tags.iter().map(|tag| &tag.key).collect::<BTreeSet<_>>().len() == tags.len(),
        InvalidTag,
        "Two tags have the same key."
    );
    tags.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(tags)
}

pub(crate) fn pairs(tagging: dto::Tagging) -> impl Iterator<Item = (String, String)> {
    tagging.tag_set.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()))
}

pub(crate) fn shown(tags: Vec<Tag>) -> Vec<dto::Tag> {
    tags.into_iter().map(|Tag { key, value }| dto::Tag { key: Some(key), value: Some(value) }).collect()
}

/// Returns the tags that a request gives to a new object.
pub(crate) fn of_request(call: &Call) -> S3Result<Vec<Tag>> {
    let text = call.headers.get(HEADER).map(|value| value.as_bytes()).unwrap_or_default();
    checked(form_urlencoded::parse(text).into_owned(), ON_OBJECT_MAX)
}

/// Converts the XML in a form to a header.
pub(crate) fn as_header(tagging: &str) -> S3Result<(&'static str, String)> {
    let pairs = pairs(xml::parse(tagging.as_bytes())?);
    Ok((HEADER, form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_count_characters() {
        let passes = |pairs: &[(&str, &str)]| {
            checked(pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())), 2).is_ok()
        };
        assert!(passes(&[(&"é".repeat(128), &"é".repeat(256)), ("a", "")]));
        assert!(!passes(&[(&"a".repeat(129), "")]) && !passes(&[("a", &"a".repeat(257))]));
        assert!(!passes(&[("", "a")]) && !passes(&[("a", "\0")]) && !passes(&[("a", "1"), ("a", "2")]));
        assert!(!passes(&[("a", ""), ("b", ""), ("c", "")]));
    }
}
