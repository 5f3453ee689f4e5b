//! `GetObjectAttributes`.

use s3s::dto;

use crate::call::Call;
use crate::checksum::fields;
use crate::error::Result;
use crate::label::Object;
use crate::listing::page_size;
use crate::read::Opened;

/// Returns a page of the parts. Their checksums are not kept.
fn parts(
    object: &Object,
    input: &dto::GetObjectAttributesInput,
) -> Result<Option<dto::GetObjectAttributesParts>> {
    let all = object.parts();
    let count = page_size(input.max_parts)?;
    let marker = input.part_number_marker.unwrap_or(0);
    let mut rest = (1..).zip(&all).filter(|(number, _)| *number > marker);
    let show = |(number, range): (i32, &std::ops::Range<u64>)| dto::ObjectPart {
        part_number: Some(number),
        size: (range.end - range.start).try_into().ok(),
        ..Default::default()
    };
    let page: Vec<_> = rest.by_ref().take(count).map(show).collect();
    Ok((!all.is_empty()).then(|| dto::GetObjectAttributesParts {
        is_truncated: Some(rest.next().is_some()),
        max_parts: count.try_into().ok(),
        next_part_number_marker: page.last().and_then(|part| part.part_number),
        part_number_marker: Some(marker),
        parts: Some(page),
        total_parts_count: all.len().try_into().ok(),
    }))
}

pub(crate) fn get(
    call: &mut Call,
    input: dto::GetObjectAttributesInput,
) -> Result<dto::GetObjectAttributesOutput> {
    let object = Opened::of(call, &input.bucket, &input.key)?.object;
    let wants = |name: &str| {
        input
            .object_attributes
            .iter()
            .flat_map(|list| list.as_str().split(','))
            .any(|word| word.trim() == name)
    };
    let wanted_checksum = if wants("Checksum") { object.label.checksum.clone() } else { None };
    let checksum = wanted_checksum.map(|stored| {
        let mut shown = dto::Checksum {
            checksum_type: Some(dto::ChecksumType::from_static(stored.kind())),
            ..Default::default()
        };
        stored.fill(fields!(shown));
        shown
    });
    let parts = parts(&object, &input)?;
    Ok(dto::GetObjectAttributesOutput {
        checksum,
        e_tag: wants("ETag").then(|| object.etag()),
        last_modified: Some(object.modified().into()),
        object_parts: if wants("ObjectParts") { parts } else { None },
        object_size: if wants("ObjectSize") { object.length().try_into().ok() } else { None },
        storage_class: wants("StorageClass").then(|| dto::StorageClass::from_static("STANDARD")),
        ..Default::default()
    })
}
