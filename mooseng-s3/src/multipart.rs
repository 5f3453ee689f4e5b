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

fn part_name(number: i32) -> String {
    format!("{number:05}")
}

pub(crate) fn create(
    call: &mut Call,
    it: dto::CreateMultipartUploadInput,
) -> Result<dto::CreateMultipartUploadOutput> {
    let place = Place::of(call, &it.bucket, &it.key)?;
    require!(
        !place.has_slash,
        InvalidArgument,
        "A key that ends with a slash is a directory, and has no content."
    );
    crate::tree::retrying(|| Ok(place.nearest()?.access("/", WRITE | SEARCH)?))?;
    let mut label =
        Label { key: it.key.clone(), checksum: Checksum::requested(call)?, ..Label::of_request(call)? };
    if let Some(checksum) = &mut label.checksum {
        checksum.is_composite =
            it.checksum_type.map_or(checksum.algorithm != "crc64nvme", |it| it.as_str() == "COMPOSITE");
        require!(
            checksum.is_composite || checksum.algorithm.starts_with("crc"),
            InvalidRequest,
            "Only a CRC can cover the full object."
        );
        call.reply("x-amz-checksum-type", checksum.kind().as_bytes());
    }
    let upload_id = Some(Upload::create(&place.bucket, &label)?);
    Ok(dto::CreateMultipartUploadOutput {
        bucket: Some(it.bucket),
        key: Some(it.key),
        upload_id,
        checksum_algorithm: it.checksum_algorithm,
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
    stored.or_else(|error| Upload::find(&bucket, key, id).and(Err(error)))
}

pub(crate) fn put_part(call: &mut Call, it: dto::UploadPartInput) -> Result<dto::UploadPartOutput> {
    let part =
        store_part(call, [&it.bucket, &it.key, &it.upload_id], it.part_number, |call, file, label| {
            content::receive(call, it.body, file, label)
        })?;
    Ok(dto::UploadPartOutput { e_tag: Some(part.etag()), ..Default::default() })
}

pub(crate) fn copy_part(call: &mut Call, it: dto::UploadPartCopyInput) -> Result<dto::UploadPartCopyOutput> {
    let source = Opened::source(call, &it.copy_source)?;
    let range = match it.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..source.object.length(),
        Some(Ok(dto::Range::Int { first, last: Some(last) })) => first..last.saturating_add(1),
        Some(_) => return Err(s3_error!(InvalidArgument, "The range must be bytes=FIRST-LAST.").into()),
    };
    require!(range.end <= source.object.length(), InvalidRange, "The range ends after the source.");
    let part =
        store_part(call, [&it.bucket, &it.key, &it.upload_id], it.part_number, |call, file, label| {
            content::digest(call, source.pieces(range), file, label).map(drop)
        })?;
    let mut result = dto::CopyPartResult {
        e_tag: Some(part.etag()),
        last_modified: Some(part.modified().into()),
        ..Default::default()
    };
    part.label.checksum.inspect(|it| it.fill(fields!(result)));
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
    let names: Vec<_> = listed.iter().map(|it| part_name(it.part_number.unwrap_or(0))).collect();
    let mut parts = Vec::new();
    for ((stored, name), stated) in describe(upload, &names)?.into_iter().zip(names).zip(&mut listed) {
        let sum = fields!(stated).into_iter().find_map(|it| it.take().filter(|it| !it.is_empty()));
        let is_meant = |it: &Object| {
            stated.e_tag.as_ref().is_some_and(|tag| tag.value() == it.label.etag)
                && it.label.checksum.iter().zip(&sum).all(|(own, sum)| own.value == *sum)
        };
        let part = stored.filter(is_meant).ok_or_else(|| {
            s3_error!(InvalidPart, "Part {name} is missing, or has another ETag or checksum.")
        })?;
        parts.push((name, part));
    }
    require!(
        parts.iter().rev().skip(1).all(|it| it.1.length() >= PART_BYTES_MIN),
        EntityTooSmall,
        "Only the last part may have less than 5 MiB."
    );
    Ok(parts)
}

fn label_of(call: &Call, upload: &Upload, parts: &[(String, Object)]) -> Result<Label> {
    let digests: Vec<u8> =
        parts.iter().flat_map(|it| hex_simd::decode_to_vec(&it.1.label.etag).unwrap_or_default()).collect();
    let etag = format!("{}-{}", content::hex(&Md5::checksum(&digests)), parts.len());
    let mut label =
        Label { etag, upload: upload.id.clone(), key: String::new(), ..upload.plan.label.clone() };
    let length: u64 = parts.iter().map(|it| it.1.length()).sum();
    require!(
        call.header("x-amz-mp-object-size").is_none_or(|it| it.parse() == Ok(length)),
        InvalidRequest,
        "The parts have {length} bytes."
    );
    let is_planned =
        |it: Checksum| label.checksum.as_ref().is_some_and(|planned| planned.algorithm == it.algorithm);
    require!(
        Checksum::requested(call)?.is_none_or(is_planned),
        InvalidRequest,
        "The upload was not created with this checksum algorithm."
    );
    if let Some(checksum) = &mut label.checksum {
        let sums: Vec<_> = parts
            .iter()
            .map(|(_, it)| (it.label.checksum.as_ref().map_or("", |it| &it.value), it.length()))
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
    let (label, file, mut offset) = (label_of(call, upload, &parts)?, content::begin(call, place)?, 0);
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
    it: dto::CompleteMultipartUploadInput,
) -> Result<dto::CompleteMultipartUploadOutput> {
    let place = Place::of(call, &it.bucket, &it.key)?;
    let find = || Upload::find(&place.bucket, &it.key, &it.upload_id);
    // A client repeats a request whose response was lost, perhaps while the first still runs.
    let finished = || {
        place.occupant().ok()?.filter(|found| !it.upload_id.is_empty() && found.label.upload == it.upload_id)
    };
    let listed = it.multipart_upload.and_then(|it| it.parts).unwrap_or_default();
    let assembled = finished().map_or_else(|| assemble(call, &place, &find()?, listed), Ok);
    let object = assembled.or_else(|error| finished().map_or_else(|| find().and(Err(error)), Ok))?;
    if let Ok(Err(error)) = find().map(|upload| upload.discard()) {
        tracing::warn!(%error, "failed to remove the parts of a complete upload; they will expire");
    }
    let mut output = dto::CompleteMultipartUploadOutput {
        location: Some(call.uri.path().into()),
        bucket: Some(it.bucket),
        key: Some(it.key),
        e_tag: Some(object.etag()),
        checksum_type: object.label.checksum.as_ref().map(|it| dto::ChecksumType::from_static(it.kind())),
        ..Default::default()
    };
    object.label.checksum.inspect(|it| it.fill(fields!(output)));
    Ok(output)
}

pub(crate) fn abort(
    call: &mut Call,
    it: dto::AbortMultipartUploadInput,
) -> Result<dto::AbortMultipartUploadOutput> {
    Upload::find(&call.bucket(&it.bucket)?, &it.key, &it.upload_id)?.discard()?;
    Ok(Default::default())
}

pub(crate) fn list_parts(call: &mut Call, it: dto::ListPartsInput) -> Result<dto::ListPartsOutput> {
    let (upload, count) =
        (Upload::find(&call.bucket(&it.bucket)?, &it.key, &it.upload_id)?, page_size(it.max_parts)?);
    let first = part_name(it.part_number_marker.unwrap_or(0).clamp(0, PARTS_MAX) + 1);
    let mut rest = call.shared.directories.names(&upload.directory, first.as_bytes(), None)?;
    let names = rest.by_ref().take(count).collect::<std::io::Result<Vec<_>>>()?;
    let show = |(name, found): (&String, Option<Object>)| {
        let (it, part_number) = (found?, Some(name.parse().ok()?));
        let mut part = dto::Part {
            part_number,
            e_tag: Some(it.etag()),
            size: it.length().try_into().ok(),
            last_modified: Some(it.modified().into()),
            ..Default::default()
        };
        it.label.checksum.inspect(|it| it.fill(fields!(part)));
        Some(part)
    };
    Ok(dto::ListPartsOutput {
        parts: Some(names.iter().zip(describe(&upload, &names)?).filter_map(show).collect()),
        is_truncated: Some(count > 0 && rest.next().is_some()),
        next_part_number_marker: names.last().and_then(|it| it.parse().ok()),
        part_number_marker: it.part_number_marker,
        max_parts: count.try_into().ok(),
        owner: Some(owner(upload.plan.stat.uid)),
        bucket: Some(it.bucket),
        key: Some(it.key),
        upload_id: Some(it.upload_id),
        ..Default::default()
    })
}
