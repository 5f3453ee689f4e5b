//! The operations on the tags of objects and buckets.

use hyper::StatusCode;
use mooseng_client::filesystem::XattrMode;
use s3s::dto;

use crate::call::Call;
use crate::error::{Result, custom};
use crate::label::Label;
use crate::read::Opened;
use crate::tag_set::{ON_BUCKET_MAX, ON_OBJECT_MAX, Tag, checked, pairs, shown};
use crate::tree::Place;
use crate::{buckets, xml};

const BUCKET_XATTR: &str = "user.mooseng.s3.tags";

pub(crate) fn of_object(
    call: &mut Call,
    input: dto::GetObjectTaggingInput,
) -> Result<dto::GetObjectTaggingOutput> {
    let tag_set = shown(Opened::of(call, &input.bucket, &input.key)?.object.label.tags);
    Ok(dto::GetObjectTaggingOutput { tag_set, ..Default::default() })
}

fn set_on_object(call: &Call, bucket: &str, key: &str, tags: Vec<Tag>) -> Result<()> {
    let opened = Opened::of(call, bucket, key)?;
    let label = Label { tags, ..opened.object.label.clone() };
    if opened.file.is_some() {
        return Ok(opened.relabel(&label)?);
    }
    let place = Place::of(call, bucket, key)?;
    Ok(label.attach(&place.nearest()?.with_root(place.name)?, XattrMode::Any)?)
}

pub(crate) fn put_on_object(
    call: &mut Call,
    input: dto::PutObjectTaggingInput,
) -> Result<dto::PutObjectTaggingOutput> {
    set_on_object(call, &input.bucket, &input.key, checked(pairs(input.tagging), ON_OBJECT_MAX)?)
        .map(|()| Default::default())
}

pub(crate) fn delete_from_object(
    call: &mut Call,
    input: dto::DeleteObjectTaggingInput,
) -> Result<dto::DeleteObjectTaggingOutput> {
    set_on_object(call, &input.bucket, &input.key, Vec::new()).map(|()| Default::default())
}

pub(crate) fn of_bucket(
    call: &mut Call,
    input: dto::GetBucketTaggingInput,
) -> Result<dto::GetBucketTaggingOutput> {
    let stored = call
        .bucket(&input.bucket)?
        .xattr("/", BUCKET_XATTR)?
        .and_then(|value| xml::parse::<dto::Tagging>(&value).ok());
    let tagging =
        stored.ok_or_else(|| custom("NoSuchTagSet", StatusCode::NOT_FOUND, "The bucket has no tags."))?;
    Ok(dto::GetBucketTaggingOutput { tag_set: tagging.tag_set })
}

pub(crate) fn put_on_bucket(
    call: &mut Call,
    input: dto::PutBucketTaggingInput,
) -> Result<dto::PutBucketTaggingOutput> {
    let tag_set = shown(checked(pairs(input.tagging), ON_BUCKET_MAX)?);
    let value = (!tag_set.is_empty()).then(|| xml::write(&dto::Tagging { tag_set })).transpose()?;
    buckets::set_document(call, &input.bucket, BUCKET_XATTR, value).map(|()| Default::default())
}

pub(crate) fn delete_from_bucket(
    call: &mut Call,
    input: dto::DeleteBucketTaggingInput,
) -> Result<dto::DeleteBucketTaggingOutput> {
    buckets::set_document(call, &input.bucket, BUCKET_XATTR, None).map(|()| Default::default())
}
