//! The parts of an upload (docs/design/s3.md).
//!
//! A part as long as the first is written to its final offset, its *slot*, in a file that all such parts share, so that
//! completion can share whole chunks. Any other part is a file of its own.

use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::ops::Range;
use std::time::Duration;

use mooseng_client::filesystem::{Allocation, File, OpenOptions};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::s3::NAMES_MAX;
use s3s::dto::ETag;

use crate::call::Call;
use crate::content;
use crate::error::{Result, if_found};
use crate::label::{Label, Object, Slot};
use crate::tree::Place;
use crate::uploads::{SHARED_FILE, Upload};

pub(crate) const PART_BYTES_MIN: u64 = 5 << 20;
/// A symbolic link whose target is the length of a slot. Its name sorts before those of the parts.
const SLOT_LENGTH: &str = "+length";
/// With a part's name, a symbolic link that offers the slot of a failed attempt. The request that removes it has the slot.
const VACANT: &str = "+vacant";
/// A quota counts the empty slots, so a part gets one only if its number is at most this far ahead of the parts so far.
const LEAD_MAX: u64 = 64;
/// How long a part waits for the first to begin, which a client sends at about the same time.
const FIRST_POLL: Duration = Duration::from_millis(25);
const FIRST_POLLS: u32 = 20;

/// Pads the number, so that names sort as numbers do.
pub(crate) fn name_of(number: i32) -> String {
    format!("{number:05}")
}

/// A stored part.
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) object: Object,
}

impl Part {
    /// Looks up parts by their names.
    pub(crate) fn describe(upload: &Upload, names: &[String]) -> Result<Vec<Option<Self>>> {
        let mut parts = Vec::new();
        for page in names.chunks(NAMES_MAX) {
            let found =
                page.iter().zip(Object::describe(&upload.directory, page.iter().map(String::as_str))?);
            parts.extend(found.map(|(name, found)| {
                Some(Self { name: name.clone(), object: found.filter(|object| object.stat.is_file())? })
            }));
        }
        Ok(parts)
    }

    pub(crate) fn md5(&self) -> &str {
        self.object.label.slot.as_ref().map_or(&self.object.label.etag, |slot| &slot.etag)
    }

    pub(crate) fn etag(&self) -> ETag {
        ETag::Strong(self.md5().into())
    }

    pub(crate) fn length(&self) -> u64 {
        self.object.label.slot.as_ref().map_or(self.object.length(), |slot| slot.length)
    }

    /// Returns its range in the shared file.
    pub(crate) fn slot(&self) -> Option<Range<u64>> {
        self.object.label.slot.as_ref().map(|slot| slot.offset..slot.offset.saturating_add(slot.length))
    }
}

/// Creates a symbolic link. Returns `false` if the name is taken.
fn claim(upload: &Upload, name: &str, target: u64) -> io::Result<bool> {
    match upload.directory.symlink(target.to_string(), name) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        made => made.map(|()| true),
    }
}

/// Returns the length of the upload's slots, which the first part sets; `None` if that part does not begin in time.
fn slot_length(upload: &Upload, number: u64, length: u64) -> io::Result<Option<u64>> {
    if number == 1 {
        // If the link exists, an earlier attempt at this part has set the length, which stays.
        claim(upload, SLOT_LENGTH, length)?;
    }
    for _ in 0..FIRST_POLLS {
        if let Some(target) = if_found(upload.directory.read_link(SLOT_LENGTH))? {
            return Ok(target.to_str().and_then(|text| text.parse().ok()));
        }
        SystemClock::default().sleep(FIRST_POLL);
    }
    Ok(None)
}

/// Returns the shared file, positioned at a part's slot, and the slot's offset; `None` if the part must be a file of
/// its own. A slot stays taken until its holder releases it, because a request that has been given up may still be
/// writing to it.
fn take_slot(upload: &Upload, name: &str, number: u64, length: u64) -> io::Result<Option<(File, u64)>> {
    // The size of the upload's directory is its number of entries, which stands for the number of parts so far.
    let fits = length >= PART_BYTES_MIN
        && number <= upload.plan.stat.size + LEAD_MAX
        && slot_length(upload, number, length)? == Some(length);
    if !fits {
        return Ok(None);
    }
    // The slot goes to the first request that claims the part's name, or to the one that removes its `VACANT` link.
    let has_slot = claim(upload, name, length)?
        || if_found(upload.directory.remove_file(format!("{VACANT}{name}")))?.is_some();
    if !has_slot {
        return Ok(None);
    }
    let mut file = upload
        .directory
        .open_with(SHARED_FILE, OpenOptions::new().read(true).write(true).create(true).mode(0o600))?;
    let offset = (number - 1) * length;
    if offset > file.metadata()?.size {
        // Extending the file to the end of the slot tests the quota, which counts the empty slots before it too. If it
        // has no room for those, the part may still fit as a file of its own.
        match file.allocate(offset + length - 1, 1, Allocation::Allocate { keep_size: false }) {
            Err(error) if error.kind() == ErrorKind::QuotaExceeded => return Ok(None),
            extended => extended?,
        }
    }
    file.seek(SeekFrom::Start(offset))?;
    Ok(Some((file, offset)))
}

/// Stores the part that `fill` writes, which has exactly this length.
pub(crate) fn store(
    call: &mut Call,
    upload: &Upload,
    (number, length): (i32, u64),
    mut label: Label,
    fill: impl FnOnce(&mut Call, &mut File, &mut Label) -> Result<()>,
) -> Result<Part> {
    let name = name_of(number);
    let place = Place::new(upload.directory.clone(), &name)?;
    // Every part gets a file of its own, which carries its label. That file stays empty if the content is in a slot.
    let mut own = content::begin(call, &place)?;
    if let Some((mut shared, offset)) = take_slot(upload, &name, number.unsigned_abs().into(), length)? {
        let filled = fill(call, &mut shared, &mut label);
        let synced = shared.sync_all();
        // After the sync, no write of this request is in flight, so a failed attempt can offer its slot to the next.
        if filled.is_err() && synced.is_ok() {
            claim(upload, &format!("{VACANT}{name}"), length).ok();
        }
        filled?;
        synced?;
        label.slot = Some(Slot { offset, length, etag: std::mem::take(&mut label.etag) });
    } else {
        fill(call, &mut own, &mut label)?;
    }
    let object = content::publish(call, &place, &own, label)?;
    Ok(Part { name, object })
}
