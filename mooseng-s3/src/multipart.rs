//! The operations of multipart uploads.

mod complete;

use mooseng_client::filesystem::File;
use mooseng_types::permission::{SEARCH, WRITE};
use s3s::{dto, s3_error};

pub(crate) use self::complete::complete;
use crate::call::Call;
use crate::checksum::{Checksum, fields};
use crate::content::{self, Length};
use crate::error::{Result, require};
use crate::label::{Label, PARTS_MAX};
use crate::listing::{owner, page_size};
use crate::parts::{self, Part};
use crate::read::Opened;
use crate::tree::Place;
use crate::uploads::Upload;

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
    // A caller that may not create the object is refused now, before it uploads any part.
    crate::tree::retrying(|| Ok(place.nearest()?.access("/", WRITE | SEARCH)?))?;
    let depth = crate::tree::retrying(|| Ok(place.accounting_depth()?))? as u32;
    let mut label = Label {
        key: input.key.clone(),
        depth,
        checksum: Checksum::requested(call)?,
        ..Label::of_request(call)?
    };
    if let Some(checksum) = &mut label.checksum {
        // A composite checksum is computed from the checksums of the parts, and not from the full object. It is the
        // default for every algorithm but CRC-64/NVME.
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
    (number, length): (i32, u64),
    fill: impl FnOnce(&mut Call, &mut File, &mut Label) -> Result<()>,
) -> Result<Part> {
    require!((1..=PARTS_MAX).contains(&number), InvalidArgument, "Parts have the numbers 1 to {PARTS_MAX}.");
    let bucket = call.bucket(bucket)?;
    let upload = Upload::find(&bucket, key, id)?;
    let planned = upload.plan.label.checksum.clone();
    let stated = Checksum::requested(call)?;
    // The algorithms can differ only if both the upload and this request name one.
    let agrees = planned.iter().zip(&stated).all(|(a, b)| a.algorithm == b.algorithm);
    require!(agrees, InvalidRequest, "The upload was created with another checksum algorithm.");
    let label = Label { checksum: planned.or(stated), ..Label::default() };
    let stored = parts::store(call, &upload, (number, length), label, fill);
    // If the upload was aborted meanwhile, that explains the failure best, and `find` returns its error instead.
    if stored.is_err() {
        Upload::find(&bucket, key, id)?;
    }
    stored
}

pub(crate) fn put_part(call: &mut Call, input: dto::UploadPartInput) -> Result<dto::UploadPartOutput> {
    let length = content::stated_length(call)?;
    let part = store_part(
        call,
        [&input.bucket, &input.key, &input.upload_id],
        (input.part_number, length),
        |call, file, label| content::receive(call, &Length::Stated(length), file, label),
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
        (input.part_number, range.end - range.start),
        |call, file, label| content::digest(call, source.pieces(range), file, label).map(drop),
    )?;
    let mut result = dto::CopyPartResult {
        e_tag: Some(part.etag()),
        last_modified: Some(part.object.modified().into()),
        ..Default::default()
    };
    if let Some(checksum) = &part.object.label.checksum {
        checksum.fill(fields!(result));
    }
    Ok(dto::UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
}

pub(crate) fn abort(
    call: &mut Call,
    input: dto::AbortMultipartUploadInput,
) -> Result<dto::AbortMultipartUploadOutput> {
    Upload::find(&call.bucket(&input.bucket)?, &input.key, &input.upload_id)?.discard()?;
    Ok(Default::default())
}

pub(crate) fn list_parts(call: &mut Call, input: dto::ListPartsInput) -> Result<dto::ListPartsOutput> {
    let upload = Upload::find(&call.bucket(&input.bucket)?, &input.key, &input.upload_id)?;
    let count = page_size(input.max_parts)?;
    let first = parts::name_of(input.part_number_marker.unwrap_or(0).clamp(0, PARTS_MAX) + 1);
    let mut rest = call.shared.directories.names(&upload.directory, first.as_bytes())?;
    let names = rest.by_ref().take(count).collect::<std::io::Result<Vec<_>>>()?;
    let show = |part: Part| {
        let mut shown = dto::Part {
            part_number: Some(part.name.parse().ok()?),
            e_tag: Some(part.etag()),
            size: part.length().try_into().ok(),
            last_modified: Some(part.object.modified().into()),
            ..Default::default()
        };
        if let Some(checksum) = &part.object.label.checksum {
            checksum.fill(fields!(shown));
        }
        Some(shown)
    };
    Ok(dto::ListPartsOutput {
        parts: Some(Part::describe(&upload, &names)?.into_iter().flatten().filter_map(show).collect()),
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
