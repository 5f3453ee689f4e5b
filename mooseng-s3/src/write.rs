//! Creates, copies and deletes objects.

use std::io::{self, ErrorKind};

use mooseng_client::FileSystem;
use mooseng_client::filesystem::XattrMode;

use s3s::{S3Error, dto};

use crate::call::Call;
use crate::checksum::{Checksum, fields};
use crate::content::Length;
use crate::error::{Result, if_found, require};
use crate::label::{Label, Object};
use crate::read::{Opened, PIECE_SIZE};
use crate::tree::{self, Place, retrying};
use crate::{conditions, content, tag_set};

const DELETIONS_MAX: usize = 1000;

pub(crate) fn put(call: &mut Call, input: dto::PutObjectInput) -> Result<dto::PutObjectOutput> {
    let is_open_ended =
        call.header("transfer-encoding").is_some() && call.header("x-amz-decoded-content-length").is_none();
    let length = if is_open_ended {
        Length::Within(0..=content::BODY_BYTES_MAX)
    } else {
        Length::Stated(content::stated_length(call)?)
    };
    Ok(dto::PutObjectOutput {
        e_tag: Some(store(call, &input.bucket, &input.key, &length)?),
        ..Default::default()
    })
}

/// Makes an object of a request's body.
pub(crate) fn store(call: &mut Call, bucket: &str, key: &str, length: &Length) -> Result<dto::ETag> {
    let place = Place::of(call, bucket, key)?;
    let mut label = Label { checksum: Checksum::requested(call)?, ..Label::of_request(call)? };
    let object = if matches!(length, Length::Stated(0)) && place.has_slash {
        content::receive(call, length, &mut io::sink(), &mut label)?;
        put_directory(call, &place, &label)?
    } else {
        let mut file = content::begin(call, &place)?;
        content::receive(call, length, &mut file, &mut label)?;
        content::publish(call, &place, &file, label)?
    };
    Ok(object.etag())
}

fn put_directory(call: &Call, place: &Place<'_>, label: &Label) -> Result<Object> {
    retrying(|| {
        let expected = content::expectation(call, place)?;
        let parent = place.provide_parent()?;
        // With `If-None-Match: *`, only one of several racing writers may succeed. Each therefore creates the
        // directory, which fails for all but one.
        let is_exclusive = call.header("if-none-match") == Some("*");
        let has_found_entry = matches!(expected, Some(Some(_)));
        require!(!is_exclusive || !has_found_entry, PreconditionFailed, "The directory exists.");
        let is_new = is_exclusive || if_found(parent.metadata(place.name))?.is_none();
        if is_new {
            parent.create_dir(place.name)?;
        }
        let directory = parent.with_root(place.name)?;
        let settings =
            if is_new { tree::settings(&directory)? } else { Object::read(&directory, "/")?.label.settings };
        Label { settings, ..label.clone() }.attach(&directory, XattrMode::Any)?;
        Ok(Object::read(&directory, "/")?)
    })
    .inspect_err(|_| place.prune(call))
}

pub(crate) fn copy(call: &mut Call, input: dto::CopyObjectInput) -> Result<dto::CopyObjectOutput> {
    let source = Opened::source(call, &input.copy_source)?;
    let place = Place::of(call, &input.bucket, &input.key)?;
    let replaces_metadata = input
        .metadata_directive
        .is_some_and(|directive| directive.as_str() == dto::MetadataDirective::REPLACE);
    let is_same_key = matches!(&input.copy_source, dto::CopySource::Bucket { bucket, key, .. } if **bucket == input.bucket && **key == input.key);
    let mut label = Label { upload: String::new(), ..source.object.label.clone() };
    let checksum = Checksum::requested(call)?;
    require!(
        !is_same_key || replaces_metadata || checksum.is_some(),
        InvalidRequest,
        "A copy to the same key must replace the metadata."
    );
    if replaces_metadata {
        label.headers = Label::of_request(call)?.headers;
    }
    if call
        .header("x-amz-tagging-directive")
        .is_some_and(|directive| directive.eq_ignore_ascii_case("replace"))
    {
        label.tags = tag_set::of_request(call)?;
    }
    let length = source.object.length();
    // The gateway reads the data only to compute a checksum, or if it is small. Otherwise the cluster copies it.
    let reads_data = checksum.is_some() || length < PIECE_SIZE;
    if reads_data {
        // The checksum will be computed over the whole content, so a stored one that covers the parts is dropped.
        label.checksum = checksum.or(label.checksum.filter(|stored| !stored.is_composite));
    }
    let object = if is_same_key || (place.has_slash && length == 0) {
        if reads_data {
            content::digest(call, source.pieces(0..length), &mut io::sink(), &mut label)?;
        }
        relabel(call, &place, &source, label)?
    } else {
        let mut file = content::begin(call, &place)?;
        if reads_data {
            content::digest(call, source.pieces(0..length), &mut file, &mut label)?;
        } else if let Some(from) = &source.file {
            content::splice(call, from, 0..length, &file, 0)?;
            source.check_unchanged()?;
        }
        content::publish(call, &place, &file, label)?
    };
    let mut result = dto::CopyObjectResult {
        e_tag: Some(object.etag()),
        last_modified: Some(object.modified().into()),
        ..Default::default()
    };
    if let Some(checksum) = &object.label.checksum {
        checksum.fill(fields!(result));
    }
    Ok(dto::CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
}

/// Changes only metadata, so that a file keeps its owner, mode and links.
fn relabel(call: &Call, place: &Place<'_>, source: &Opened, label: Label) -> Result<Object> {
    if source.file.is_none() || place.has_slash {
        return put_directory(call, place, &label);
    }
    conditions::check_write(call, Some(&source.object))?;
    source.relabel(&label)?;
    Ok(Object { stat: source.object.stat, label })
}

/// Deletes an object, if its ETag is among `etags` or that is `None`. A missing object counts as deleted, and so does a
/// key that is not a valid path.
fn remove(call: &Call, bucket: &FileSystem, key: &str, etags: Option<&str>) -> Result<()> {
    let Ok(place) = Place::new(bucket.clone(), key) else { return Ok(()) };
    retrying(|| {
        let is_meant =
            |object: &Object| if place.has_slash { object.stat.is_dir() } else { object.stat.is_file() };
        let (Some(parent), Some(old)) = (place.parent()?, place.entry_at_name()?.filter(is_meant)) else {
            return Ok(());
        };
        require!(
            etags.is_none_or(|etags| conditions::matches(etags, &old)),
            PreconditionFailed,
            "The object has changed."
        );
        call.check_awaited()?;
        if place.has_slash {
            remove_directory(&parent, place.name, &old)?;
        } else {
            // With a condition, the name is removed only if it still belongs to the file that was checked.
            let expected = if etags.is_some() { Some(Some(old.stat)) } else { None };
            parent.replace(place.name, expected, None)?;
        }
        Ok(())
    })
    .inspect(|()| place.prune(call))
}

/// A directory with entries stays, but is no longer an object.
fn remove_directory(parent: &FileSystem, name: &str, old: &Object) -> io::Result<()> {
    let key_has_slash = true;
    match parent.remove_dir(name) {
        Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => Err(error),
        Err(_) if old.suits(key_has_slash) => {
            let label = Label { is_implicit: true, settings: old.label.settings, ..Label::default() };
            label.attach(&parent.with_root(name)?, XattrMode::Any)
        }
        _ => Ok(()),
    }
}

pub(crate) fn delete(call: &mut Call, input: dto::DeleteObjectInput) -> Result<dto::DeleteObjectOutput> {
    remove(call, &call.bucket(&input.bucket)?, &input.key, call.header("if-match"))
        .map(|()| Default::default())
}

pub(crate) fn delete_many(
    call: &mut Call,
    input: dto::DeleteObjectsInput,
) -> Result<dto::DeleteObjectsOutput> {
    require!(
        input.delete.objects.len() <= DELETIONS_MAX,
        MalformedXML,
        "A request deletes at most {DELETIONS_MAX} keys."
    );
    let bucket = call.bucket(&input.bucket)?;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    let remove = |object: &dto::ObjectIdentifier| {
        let is_plain = object.version_id.as_deref().is_none_or(|version| version == "null")
            && object.size.is_none()
            && object.last_modified_time.is_none();
        require!(is_plain, NotImplemented, "Only a key and an ETag can select an object.");
        remove(call, &bucket, &object.key, object.e_tag.as_ref().map(dto::ETag::value))
    };
    for object in input.delete.objects {
        let result = remove(&object).map_err(S3Error::from);
        let key = Some(object.key);
        let version_id = object.version_id;
        match result {
            Ok(()) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
            Err(error) => errors.push(dto::Error {
                code: Some(error.code().as_str().into()),
                message: error.message().map(Into::into),
                key,
                version_id,
            }),
        }
    }
    Ok(dto::DeleteObjectsOutput {
        deleted: (input.delete.quiet != Some(true)).then_some(deleted),
        errors: Some(errors),
        ..Default::default()
    })
}
