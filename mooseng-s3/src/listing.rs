//! The listings of objects and uploads.

mod page;

use std::collections::BTreeMap;

use base64_simd::URL_SAFE_NO_PAD;
use s3s::{dto, s3_error};

use self::page::{Page, Query};
use crate::call::Call;
use crate::error::Result;
use crate::label::Object;
use crate::uploads::Upload;

const PAGE_MAX: i32 = 1000;

pub(crate) fn page_size(wanted: Option<i32>) -> Result<usize> {
    Ok(wanted
        .unwrap_or(PAGE_MAX)
        .min(PAGE_MAX)
        .try_into()
        .map_err(|_| s3_error!(InvalidArgument, "The page size is negative."))?)
}

pub(crate) fn owner(uid: u32) -> dto::Owner {
    dto::Owner { id: Some(uid.to_string()), display_name: Some(uid.to_string()) }
}

/// Builds a query from a request's prefix, delimiter and marker, in that order.
fn query(texts: [&Option<String>; 3], count: Option<i32>) -> Result<Query<'_>> {
    let [prefix, delimiter, after] = texts.map(|text| text.as_deref().unwrap_or_default());
    Ok(Query { prefix, delimiter, after, count: page_size(count)? })
}

/// Whether the client wants keys encoded as in a URL.
#[derive(Clone, Copy)]
enum Encoding {
    Plain,
    Url,
}

impl Encoding {
    /// A client decodes keys only if the response says `url`, and would otherwise take `a%20b` for the key.
    fn requested(kind: Option<&dto::EncodingType>) -> Result<Self> {
        match kind.map(dto::EncodingType::as_str) {
            None | Some("") => Ok(Self::Plain),
            Some(kind) if kind.eq_ignore_ascii_case(dto::EncodingType::URL) => Ok(Self::Url),
            Some(_) => Err(s3_error!(InvalidArgument, "Omit encoding-type, or set it to url.").into()),
        }
    }

    fn text(self, text: &str) -> Option<String> {
        Some(match self {
            Self::Plain => text.into(),
            Self::Url => urlencoding::encode(text).replace("%2F", "/"),
        })
    }

    fn optional(self, text: &Option<String>) -> Option<String> {
        self.text(text.as_deref().filter(|text| !text.is_empty())?)
    }

    fn prefixes<'a>(
        self,
        entries: impl IntoIterator<Item = &'a (String, Option<Object>)>,
    ) -> Option<Vec<dto::CommonPrefix>> {
        Some(
            entries
                .into_iter()
                .filter(|(_, object)| object.is_none())
                .map(|(key, _)| dto::CommonPrefix { prefix: self.text(key) })
                .collect(),
        )
    }

    fn objects(self, page: &Page, with_owners: bool) -> Option<Vec<dto::Object>> {
        let show = |key, object: &Object| dto::Object {
            key: self.text(key),
            e_tag: Some(object.etag()),
            size: object.length().try_into().ok(),
            last_modified: Some(object.modified().into()),
            owner: with_owners.then(|| owner(object.stat.uid)),
            storage_class: Some(dto::ObjectStorageClass::from_static("STANDARD")),
            ..Default::default()
        };
        Some(page.entries.iter().filter_map(|(key, object)| Some(show(key, object.as_ref()?))).collect())
    }
}

pub(crate) fn version_1(call: &mut Call, input: dto::ListObjectsInput) -> Result<dto::ListObjectsOutput> {
    let query = query([&input.prefix, &input.delimiter, &input.marker], input.max_keys)?;
    let encode = Encoding::requested(input.encoding_type.as_ref())?;
    let page = query.run(call, &input.bucket)?;
    Ok(dto::ListObjectsOutput {
        contents: encode.objects(&page, true),
        common_prefixes: encode.prefixes(&page.entries),
        is_truncated: Some(page.next.is_some()),
        next_marker: encode.optional(&page.next),
        marker: encode.text(query.after),
        prefix: encode.text(query.prefix),
        delimiter: encode.optional(&input.delimiter),
        max_keys: input.max_keys.or(Some(PAGE_MAX)),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub(crate) fn version_2(call: &mut Call, input: dto::ListObjectsV2Input) -> Result<dto::ListObjectsV2Output> {
    let decode = |token| String::from_utf8(URL_SAFE_NO_PAD.decode_to_vec(token).ok()?).ok();
    // A token is the last listed key in base64. Tokens of earlier releases continue with a dot and a mark, which are
    // ignored.
    let token = input.continuation_token.as_deref().and_then(|token| token.split('.').next());
    let token = token.map(|token| {
        decode(token).ok_or_else(|| s3_error!(InvalidArgument, "The token is not from a listing."))
    });
    let after = token.transpose()?.filter(|key| !key.is_empty()).or(input.start_after.clone());
    let query = query([&input.prefix, &input.delimiter, &after], input.max_keys)?;
    let encode = Encoding::requested(input.encoding_type.as_ref())?;
    let page = query.run(call, &input.bucket)?;
    Ok(dto::ListObjectsV2Output {
        key_count: page.entries.len().try_into().ok(),
        contents: encode.objects(&page, input.fetch_owner == Some(true)),
        common_prefixes: encode.prefixes(&page.entries),
        is_truncated: Some(page.next.is_some()),
        next_continuation_token: page.next.map(|key| URL_SAFE_NO_PAD.encode_to_string(key)),
        continuation_token: input.continuation_token,
        start_after: encode.optional(&input.start_after),
        prefix: encode.text(query.prefix),
        delimiter: encode.optional(&input.delimiter),
        max_keys: input.max_keys.or(Some(PAGE_MAX)),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

/// Each object has the one version `null`. Many tools empty a bucket through this listing.
pub(crate) fn versions(
    call: &mut Call,
    input: dto::ListObjectVersionsInput,
) -> Result<dto::ListObjectVersionsOutput> {
    let dto::ListObjectVersionsInput {
        bucket,
        prefix,
        delimiter,
        key_marker: marker,
        max_keys,
        encoding_type,
        ..
    } = input;
    let listed = version_1(
        call,
        dto::ListObjectsInput {
            bucket,
            prefix,
            delimiter,
            marker,
            max_keys,
            encoding_type,
            ..Default::default()
        },
    )?;
    let version = |dto::Object { key, e_tag, size, last_modified, owner, .. }| dto::ObjectVersion {
        key,
        e_tag,
        size,
        last_modified,
        owner,
        is_latest: Some(true),
        version_id: Some("null".into()),
        ..Default::default()
    };
    Ok(dto::ListObjectVersionsOutput {
        versions: listed.contents.map(|all| all.into_iter().map(version).collect()),
        common_prefixes: listed.common_prefixes,
        is_truncated: listed.is_truncated,
        next_version_id_marker: listed.next_marker.as_ref().map(|_| "null".into()),
        next_key_marker: listed.next_marker,
        key_marker: listed.marker,
        prefix: listed.prefix,
        delimiter: listed.delimiter,
        max_keys: listed.max_keys,
        name: listed.name,
        encoding_type: listed.encoding_type,
        ..Default::default()
    })
}

pub(crate) fn uploads(
    call: &mut Call,
    input: dto::ListMultipartUploadsInput,
) -> Result<dto::ListMultipartUploadsOutput> {
    let query = query([&input.prefix, &input.delimiter, &input.key_marker], input.max_uploads)?;
    let encode = Encoding::requested(input.encoding_type.as_ref())?;
    // Without a marker for the id, all uploads of the marker's key are skipped: every id sorts before a tilde.
    let after = (query.after, input.upload_id_marker.as_deref().filter(|id| !id.is_empty()).unwrap_or("~"));
    // The entries, by key and upload id. A common prefix has an empty id and no object.
    let mut page = BTreeMap::new();
    Upload::each(&call.bucket(&input.bucket)?, |Upload { id, plan, .. }| {
        let (key, id) =
            query.group(&plan.label.key).map_or((&plan.label.key[..], &id[..]), |group| (group, ""));
        if !key.is_empty() && key.starts_with(query.prefix) && (key, id) > after {
            page.insert(
                (key.to_owned(), id.to_owned()),
                (key.to_owned(), (!id.is_empty()).then(|| plan.clone())),
            );
        }
        // One entry beyond the page tells whether more follow.
        if page.len() > query.count + 1 {
            page.pop_last();
        }
        Ok(())
    })?;
    let has_more = page.len() > query.count;
    if has_more {
        page.pop_last();
    }
    let next = if has_more { page.keys().next_back().cloned() } else { None };
    let (next_key, next_upload_id_marker) = next.unzip();
    let show = |(key, id): &(String, String), plan: &Object| dto::MultipartUpload {
        key: encode.text(key),
        upload_id: Some(id.clone()),
        initiated: Some(plan.modified().into()),
        owner: Some(owner(plan.stat.uid)),
        ..Default::default()
    };
    Ok(dto::ListMultipartUploadsOutput {
        uploads: Some(page.iter().filter_map(|(name, (_, plan))| Some(show(name, plan.as_ref()?))).collect()),
        common_prefixes: encode.prefixes(page.values()),
        is_truncated: Some(next_key.is_some()),
        next_key_marker: encode.optional(&next_key),
        next_upload_id_marker,
        key_marker: encode.text(query.after),
        upload_id_marker: input.upload_id_marker,
        prefix: encode.text(query.prefix),
        delimiter: encode.optional(&input.delimiter),
        max_uploads: query.count.try_into().ok(),
        bucket: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}
