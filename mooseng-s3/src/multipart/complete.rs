//! Makes an object of an upload's parts.

use std::ops::Range;

use mooseng_client::filesystem::File;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{dto, s3_error};

use crate::call::Call;
use crate::checksum::{Checksum, fields};
use crate::error::{Result, require};
use crate::label::{EqualParts, Label, Object, PARTS_MAX};
use crate::parts::{self, PART_BYTES_MIN, Part};
use crate::read::Opened;
use crate::tree::Place;
use crate::uploads::{SHARED_FILE, Upload};
use crate::{content, hosts, signature};

/// Returns the stored parts that a request lists.
fn select(upload: &Upload, mut listed: Vec<dto::CompletedPart>) -> Result<Vec<Part>> {
    require!((1..=PARTS_MAX as usize).contains(&listed.len()), MalformedXML, "List 1 to {PARTS_MAX} parts.");
    require!(listed.is_sorted_by(|a, b| a.part_number < b.part_number), InvalidPartOrder);
    let names: Vec<_> = listed.iter().map(|part| parts::name_of(part.part_number.unwrap_or(0))).collect();
    let mut parts = Vec::new();
    for ((stored, name), stated) in Part::describe(upload, &names)?.into_iter().zip(names).zip(&mut listed) {
        let sum =
            fields!(stated).into_iter().find_map(|field| field.take().filter(|value| !value.is_empty()));
        // The ETags must be equal. The checksums are compared only if both the part and the request have one.
        let is_meant = |part: &Part| {
            stated.e_tag.as_ref().is_some_and(|tag| tag.value() == part.md5())
                && part.object.label.checksum.iter().zip(&sum).all(|(own, sum)| own.value == *sum)
        };
        let part = stored.filter(is_meant).ok_or_else(|| {
            s3_error!(InvalidPart, "Part {name} is missing, or has another ETag or checksum.")
        })?;
        parts.push(part);
    }
    require!(
        parts.iter().rev().skip(1).all(|part| part.length() >= PART_BYTES_MIN),
        EntityTooSmall,
        "Only the last part may have less than 5 MiB."
    );
    Ok(parts)
}

/// Returns the ETag of an object whose parts have these.
fn etag_of<'a>(parts: impl ExactSizeIterator<Item = &'a str>) -> String {
    let count = parts.len();
    let digests: Vec<u8> = parts.flat_map(|md5| hex_simd::decode_to_vec(md5).unwrap_or_default()).collect();
    format!("{}-{count}", signature::hex(&Md5::checksum(&digests)))
}

/// Returns the label of the whole object, and checks what the request states about that.
fn label_of(call: &Call, upload: &Upload, parts: &[Part]) -> Result<Label> {
    let etag = etag_of(parts.iter().map(Part::md5));
    let runs = parts.chunk_by(|a, b| a.length() == b.length());
    let equal = runs.map(|run| EqualParts { count: run.len() as u32, length: run[0].length() }).collect();
    let mut label = Label {
        etag,
        upload: upload.id.clone(),
        key: String::new(),
        depth: 0,
        parts: equal,
        ..upload.plan.label.clone()
    };
    let length: u64 = parts.iter().map(|part| part.length()).sum();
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
            .map(|part| {
                (part.object.label.checksum.as_ref().map_or("", |checksum| &checksum.value), part.length())
            })
            .collect();
        checksum.combine(&sums);
        checksum.verify(call)?;
    }
    Ok(label)
}

/// Where the next bytes of the object are.
#[derive(PartialEq, Eq, Debug)]
enum Source {
    /// A range of the shared file.
    Slots(Range<u64>),
    /// The file of the part with this index.
    Own(usize),
}

/// Takes each part's slot, or `None` for a part with a file of its own. Adjacent slots become one source.
fn sources(slots: impl Iterator<Item = Option<Range<u64>>>) -> Vec<Source> {
    let mut sources = Vec::new();
    for (index, slot) in slots.enumerate() {
        match (sources.last_mut(), slot) {
            (Some(Source::Slots(last)), Some(next)) if last.end == next.start => last.end = next.end,
            (_, slot) => sources.push(slot.map_or(Source::Own(index), Source::Slots)),
        }
    }
    sources
}

fn copy_slots(call: &Call, upload: &Upload, range: Range<u64>, to: &File, at: u64) -> Result<()> {
    let shared = upload.directory.open(SHARED_FILE)?;
    content::splice(call, &shared, range.clone(), to, at)?;
    // An abort removes and empties the shared file. Any other change to it concerns other slots, and is harmless.
    let stat = shared.metadata()?;
    require!(stat.nlink > 0 && stat.size >= range.end, InvalidPart, "The parts have just been removed.");
    Ok(())
}

fn copy_own(call: &Call, upload: &Upload, part: &Part, to: &File, at: u64) -> Result<()> {
    let opened = Opened::at(call, &Place::new(upload.directory.clone(), &part.name)?)?;
    let from = match &opened.file {
        Some(file) if opened.object.label.etag == part.md5() => file,
        _ => return Err(s3_error!(InvalidPart, "Part {} has just been replaced.", part.name).into()),
    };
    content::splice(call, from, 0..part.length(), to, at)?;
    opened.check_unchanged()
}

fn assemble(
    call: &Call,
    place: &Place<'_>,
    upload: &Upload,
    listed: Vec<dto::CompletedPart>,
) -> Result<Object> {
    let parts = select(upload, listed)?;
    let label = label_of(call, upload, &parts)?;
    // The object is prepaid only if its parts count towards the same quotas as it will. They may not: a quota may have
    // been set since the upload began.
    let is_paid = upload.depth() == place.accounting_depth()? && upload.plan.stat.uid == call.uid;
    let mut file = if is_paid { content::begin_prepaid(call, place) } else { content::begin(call, place) }?;
    // The parts have counted towards the rate limits already.
    file.set_view(&call.fs.unpaced());
    let mut at = 0;
    for source in sources(parts.iter().map(Part::slot)) {
        at += match source {
            Source::Slots(range) => {
                copy_slots(call, upload, range.clone(), &file, at).map(|()| range.end - range.start)?
            }
            Source::Own(index) => {
                copy_own(call, upload, &parts[index], &file, at).map(|()| parts[index].length())?
            }
        };
    }
    file.set_view(&call.fs);
    content::publish(call, place, &file, label)
}

pub(crate) fn complete(
    call: &mut Call,
    input: dto::CompleteMultipartUploadInput,
) -> Result<dto::CompleteMultipartUploadOutput> {
    let place = Place::of(call, &input.bucket, &input.key)?;
    let find = || Upload::find(&place.bucket, &input.key, &input.upload_id);
    let listed = input.multipart_upload.and_then(|upload| upload.parts).unwrap_or_default();
    let etag = etag_of(listed.iter().map(|part| part.e_tag.as_ref().map_or("", dto::ETag::value)));
    // A client repeats a request whose response was lost, perhaps while the first still runs. One that lists other
    // parts must fail, because the object does not have them.
    let is_requested = |found: &Object| {
        !input.upload_id.is_empty() && found.label.upload == input.upload_id && found.label.etag == etag
    };
    let finished = || place.entry_at_name().ok()?.filter(is_requested);
    let assembled = match finished() {
        Some(object) => Ok(object),
        None => find().and_then(|upload| assemble(call, &place, &upload, listed)),
    };
    let object = match assembled {
        Ok(object) => object,
        // If the first request has completed the upload meanwhile, its object is the result. If another has aborted the
        // upload, the error of `find` says so better than that of the assembly.
        Err(error) => finished().ok_or_else(|| find().err().unwrap_or(error))?,
    };
    if let Ok(Err(error)) = find().map(|upload| upload.discard()) {
        tracing::warn!(%error, "failed to remove the parts of a complete upload; they will expire");
    }
    let mut output = dto::CompleteMultipartUploadOutput {
        location: Some(hosts::absolute_url(&call.shared.url, &call.headers, call.uri.path())),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_slots_are_copied_together() {
        let slots = [Some(0..5), Some(5..10), None, Some(15..20), Some(25..30), Some(30..35)];
        let expected = [Source::Slots(0..10), Source::Own(2), Source::Slots(15..20), Source::Slots(25..35)];
        assert_eq!(sources(slots.into_iter()), expected);
    }
}
