//! The operations of multipart uploads.

use mooseng_client::filesystem::File;
use mooseng_protocol::s3::NAMES_MAX;
use mooseng_types::permission::{SEARCH, WRITE};
use s3s::crypto::{Checksum as _, Md5};
use s3s::{dto, s3_error};

use crate::call::Call;
use crate::checksum::{Checksum, fields};
use crate::content;
use crate::error::{Result, require};
use crate::label::{Label, Object};
use crate::listing::{owner, page_size};
use crate::read::Opened;
use crate::tree::Place;
use crate::uploads::Upload;

const PARTS_MAX: i32 = 10_000;
const PART_BYTES_MIN: u64 = 5 << 20;

/// Pads the number, so that names sort as numbers do.
fn part_name(number: i32) -> String {
    format!("{number:05}")
}

pub(crate) fn create(
    call: &mut Call,
    input: dto::CreateMultipartUploadInput,
) -> Result<dto::CreateMultipartUploadOutput> {
    let place = Place::of(call, &input.bucket, &input.key)?;
    require!(
        !place.has_slash,
        InvalidArgument,
        "A key that ends with a slash is a directory, and has no content."
    );
    crate::tree::retrying(|| Ok(place.nearest()?.access("/", WRITE | SEARCH)?))?;
    let mut label =
        Label { key: input.key.clone(), checksum: Checksum::requested(call)?, ..Label::of_request(call)? };
    if let Some(checksum) = &mut label.checksum {
        checksum.is_composite = input
            .checksum_type
            .map_or(checksum.algorithm != "crc64nvme", |kind| kind.as_str() == "COMPOSITE");
        require!(
            checksum.is_composite || checksum.algorithm.starts_with("crc"),
            InvalidRequest,
            "Only a CRC can cover the full object."
        );
        call.reply("x-amz-checksum-type", checksum.kind().as_bytes());
    }
    let upload_id = Some(Upload::create(&place.bucket, &label)?);
    Ok(dto::CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id,
        checksum_algorithm: input.checksum_algorithm,
        ..Default::default()
    })
}

/// Stores the part that `fill` writes.
fn store_part(
    call: &mut Call,
    [bucket, key, id]: [&str; 3],
    number: i32,
    fill: impl FnOnce(&mut Call, &mut File, &mut Label) -> Result<()>,
) -> Result<Object> {
    require!((1..=PARTS_MAX).contains(&number), InvalidArgument, "Parts have the numbers 1 to {PARTS_MAX}.");
    let (bucket, name) = (call.bucket(bucket)?, part_name(number));
    let upload = Upload::find(&bucket, key, id)?;
    let (planned, stated) = (upload.plan.label.checksum, Checksum::requested(call)?);
    let agrees = planned.iter().zip(&stated).all(|(a, b)| a.algorithm == b.algorithm);
    require!(agrees, InvalidRequest, "The upload was created with another checksum algorithm.");
    let place = Place::new(upload.directory, &name)?;
    let stored = content::begin(call, &place).and_then(|mut file| {
        let mut label = Label { checksum: planned.or(stated), ..Label::default() };
        fill(call, &mut file, &mut label)?;
        content::publish(call, &place, &file, label)
    });
    // An abort of the upload explains a failure best.
    stored.or_else(|error| Upload::find(&bucket, key, id).and(Err(error)))
}

pub(crate) fn put_part(call: &mut Call, input: dto::UploadPartInput) -> Result<dto::UploadPartOutput> {
    let part = store_part(
        call,
        [&input.bucket, &input.key, &input.upload_id],
        input.part_number,
        |call, file, label| content::receive(call, input.body, file, label),
    )?;
    Ok(dto::UploadPartOutput { e_tag: Some(part.etag()), ..Default::default() })
}

pub(crate) fn copy_part(
    call: &mut Call,
    input: dto::UploadPartCopyInput,
) -> Result<dto::UploadPartCopyOutput> {
    let source = Opened::source(call, &input.copy_source)?;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..source.object.length(),
        Some(Ok(dto::Range::Int { first, last: Some(last) })) => first..last.saturating_add(1),
        Some(_) => return Err(s3_error!(InvalidArgument, "The range must be bytes=FIRST-LAST.").into()),
    };
    require!(range.end <= source.object.length(), InvalidRange, "The range ends after the source.");
    let part = store_part(
        call,
        [&input.bucket, &input.key, &input.upload_id],
        input.part_number,
        |call, file, label| content::digest(call, source.pieces(range), file, label).map(drop),
    )?;
    let mut result = dto::CopyPartResult {
        e_tag: Some(part.etag()),
        last_modified: Some(part.modified().into()),
        ..Default::default()
    };
    if let Some(checksum) = &part.label.checksum {
        checksum.fill(fields!(result));
    }
    Ok(dto::UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
}

fn describe(upload: &Upload, names: &[String]) -> Result<Vec<Option<Object>>> {
    let pages = names
        .chunks(NAMES_MAX)
        .map(|page| Object::describe(&upload.directory, page.iter().map(String::as_str)));
    Ok(pages.collect::<std::io::Result<Vec<_>>>()?.concat())
}

/// Returns the stored parts that a request lists, with their names.
fn select(upload: &Upload, mut listed: Vec<dto::CompletedPart>) -> Result<Vec<(String, Object)>> {
    require!((1..=PARTS_MAX as usize).contains(&listed.len()), MalformedXML, "List 1 to {PARTS_MAX} parts.");
    require!(listed.is_sorted_by(|a, b| a.part_number < b.part_number), InvalidPartOrder);
    let names: Vec<_> = listed.iter().map(|part| part_name(part.part_number.unwrap_or(0))).collect();
    let mut parts = Vec::new();
    for ((stored, name), stated) in describe(upload, &names)?.into_iter().zip(names).zip(&mut listed) {
        let sum =
            fields!(stated).into_iter().find_map(|field| field.take().filter(|value| !value.is_empty()));
        let is_meant = |part: &Object| {
            stated.e_tag.as_ref().is_some_and(|tag| tag.value() == part.label.etag)
                && part.label.checksum.iter().zip(&sum).all(|(own, sum)| own.value == *sum)
        };
        let part = stored.filter(is_meant).ok_or_else(|| {
            s3_error!(InvalidPart, "Part {name} is missing, or has another ETag or checksum.")
        })?;
        parts.push((name, part));
    }
    require!(
        parts.iter().rev().skip(1).all(|(_, part)| part.length() >= PART_BYTES_MIN),
        EntityTooSmall,
        "Only the last part may have less than 5 MiB."
    );
    Ok(parts)
}

/// Returns the label of the whole object, and checks what the request states about that.
fn label_of(call: &Call, upload: &Upload, parts: &[(String, Object)]) -> Result<Label> {
    let digests: Vec<u8> = parts
        .iter()
        .flat_map(|(_, part)| hex_simd::decode_to_vec(&part.label.etag).unwrap_or_default())
        .collect();
    let etag = format!("{}-{}", content::hex(&Md5::checksum(&digests)), parts.len());
    let mut label =
        Label { etag, upload: upload.id.clone(), key: String::new(), ..upload.plan.label.clone() };
    let length: u64 = parts.iter().map(|(_, part)| part.length()).sum();
    require!(
        call.header("x-amz-mp-object-size").is_none_or(|stated| stated.parse() == Ok(length)),
        InvalidRequest,
        "The parts have {length} bytes."
    );
    let is_planned = |requested: Checksum| {
        label.checksum.as_ref().is_some_and(|planned| planned.algorithm == requested.algorithm)
    };
    require!(
        Checksum::requested(call)?.is_none_or(is_planned),
        InvalidRequest,
        "The upload was not created with this checksum algorithm."
    );
    if let Some(checksum) = &mut label.checksum {
        let sums: Vec<_> = parts
            .iter()
            .map(|(_, part)| {
                (part.label.checksum.as_ref().map_or("", |checksum| &checksum.value), part.length())
            })
            .collect();
        checksum.combine(&sums);
        checksum.verify(call)?;
    }
    Ok(label)
}

fn assemble(
    call: &Call,
    place: &Place<'_>,
    upload: &Upload,
    listed: Vec<dto::CompletedPart>,
) -> Result<Object> {
    let parts = select(upload, listed)?;
    let label = label_of(call, upload, &parts)?;
    let file = content::begin(call, place)?;
    let mut offset = 0;
    for (name, part) in parts {
        let opened = Opened::at(call, &Place::new(upload.directory.clone(), &name)?)?;
        require!(
            opened.object.label.etag == part.label.etag,
            InvalidPart,
            "Part {name} has just been replaced."
        );
        content::splice(call, &opened, &file, offset)?;
        offset += part.length();
    }
    content::publish(call, place, &file, label)
}

pub(crate) fn complete(
    call: &mut Call,
    input: dto::CompleteMultipartUploadInput,
) -> Result<dto::CompleteMultipartUploadOutput> {
    let place = Place::of(call, &input.bucket, &input.key)?;
    let find = || Upload::find(&place.bucket, &input.key, &input.upload_id);
    // A client repeats a request whose response was lost, perhaps while the first still runs.
    let finished = || {
        place
            .occupant()
            .ok()?
            .filter(|found| !input.upload_id.is_empty() && found.label.upload == input.upload_id)
    };
    let listed = input.multipart_upload.and_then(|upload| upload.parts).unwrap_or_default();
    let assembled = finished().map_or_else(|| assemble(call, &place, &find()?, listed), Ok);
    let object = match assembled {
        Ok(object) => object,
        // The first request may have completed the upload, or another may have aborted it.
        Err(error) => finished().ok_or_else(|| find().err().unwrap_or(error))?,
    };
    if let Ok(Err(error)) = find().map(|upload| upload.discard()) {
        tracing::warn!(%error, "failed to remove the parts of a complete upload; they will expire");
    }
    let mut output = dto::CompleteMultipartUploadOutput {
        location: Some(call.uri.path().into()),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(object.etag()),
        checksum_type: object
            .label
            .checksum
            .as_ref()
            .map(|checksum| dto::ChecksumType::from_static(checksum.kind())),
        ..Default::default()
    };
    if let Some(checksum) = &object.label.checksum {
        checksum.fill(fields!(output));
    }
    Ok(output)
}

pub(crate) fn abort(
    call: &mut Call,
    input: dto::AbortMultipartUploadInput,
) -> Result<dto::AbortMultipartUploadOutput> {
    Upload::find(&call.bucket(&input.bucket)?, &input.key, &input.upload_id)?.discard()?;
    Ok(Default::default())
}

pub(crate) fn list_parts(call: &mut Call, input: dto::ListPartsInput) -> Result<dto::ListPartsOutput> {
    let (upload, count) = (
        Upload::find(&call.bucket(&input.bucket)?, &input.key, &input.upload_id)?,
        page_size(input.max_parts)?,
    );
    let first = part_name(input.part_number_marker.unwrap_or(0).clamp(0, PARTS_MAX) + 1);
    let mut rest = call.shared.directories.names(&upload.directory, first.as_bytes(), None)?;
    let names = rest.by_ref().take(count).collect::<std::io::Result<Vec<_>>>()?;
    let show = |(name, found): (&String, Option<Object>)| {
        let (object, part_number) = (found?, Some(name.parse().ok()?));
        let mut part = dto::Part {
            part_number,
            e_tag: Some(object.etag()),
            size: object.length().try_into().ok(),
            last_modified: Some(object.modified().into()),
            ..Default::default()
        };
        if let Some(checksum) = &object.label.checksum {
            checksum.fill(fields!(part));
        }
        Some(part)
    };
    Ok(dto::ListPartsOutput {
        parts: Some(names.iter().zip(describe(&upload, &names)?).filter_map(show).collect()),
        is_truncated: Some(count > 0 && rest.next().is_some()),
        next_part_number_marker: names.last().and_then(|name| name.parse().ok()),
        part_number_marker: input.part_number_marker,
        max_parts: count.try_into().ok(),
        owner: Some(owner(upload.plan.stat.uid)),
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        ..Default::default()
    })
}
