//! Reads the few fields of a certificate that MooseNG uses. `webpki` verifies certificates; this module does not.
//!
//! `x509_cert::Certificate` would refuse a whole certificate for one field that it cannot represent, such as a date
//! before 1970 or an extension with a very large number. An operator's CA may have those, and a stored CA must stay
//! usable, so the fields are decoded one by one.

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::BmpString;
use x509_cert::der::oid::db::{rfc3280, rfc4519};
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{self, AnyRef, DateTime, Decode as _, DecodeOwned, Encode as _, Tag, Tagged as _};
use x509_cert::ext::Extension;
use x509_cert::name::Name;
use x509_cert::time::Time;

use super::error::{PkiError, invalid};

/// The attributes of a name that are shown by their usual abbreviation.
const ABBREVIATIONS: [(ObjectIdentifier, &str); 8] = [
    (rfc4519::CN, "CN"),
    (rfc4519::C, "C"),
    (rfc4519::L, "L"),
    (rfc4519::ST, "ST"),
    (rfc4519::O, "O"),
    (rfc4519::OU, "OU"),
    (rfc4519::DC, "DC"),
    (rfc3280::EMAIL_ADDRESS, "Email"),
];

/// The content of a certificate.
pub(super) struct Parsed {
    /// The subject's name in DER.
    pub(super) subject: Vec<u8>,
    /// The `SubjectPublicKeyInfo` in DER.
    pub(super) public_key: Vec<u8>,
    pub(super) not_before: DateTime,
    pub(super) not_after: DateTime,
    extensions: Vec<Extension>,
}

pub(super) fn parse(der: &[u8]) -> Result<Parsed, PkiError> {
    decode(der).ok_or_else(|| invalid("a certificate is damaged: it is not valid X.509"))
}

/// Decodes `Certificate` of RFC 5280, section 4.1.
fn decode(der: &[u8]) -> Option<Parsed> {
    let [body, _algorithm, _signature] = Vec::<AnyRef<'_>>::from_der(der).ok()?[..] else { return None };
    let fields: Vec<AnyRef<'_>> = body.decode_as().ok()?;
    // A certificate of version 1 has no field for the version.
    let has_version = fields.first()?.tag().is_context_specific();
    let fields = if has_version { &fields[1..] } else { &fields[..] };
    let [_serial, _algorithm, _issuer, validity, subject, public_key, optional @ ..] = fields else {
        return None;
    };
    let [not_before, not_after] = validity.decode_as::<Vec<AnyRef<'_>>>().ok()?[..] else { return None };

    let mut extensions = Vec::new();
    if let Some(list) = optional.iter().find(|field| field.tag().number().value() == 3) {
        for extension in Vec::<AnyRef<'_>>::from_der(list.value()).ok()? {
            // The extensions that MooseNG reads can all be decoded.
            if let Ok(extension) = extension.decode_as() {
                extensions.push(extension);
            }
        }
    }
    Some(Parsed {
        subject: subject.to_der().ok()?,
        public_key: public_key.to_der().ok()?,
        not_before: date(not_before)?,
        not_after: date(not_after)?,
        extensions,
    })
}

/// A time before 1970 becomes 1970.
fn date(field: AnyRef<'_>) -> Option<DateTime> {
    let is_before_1970 = match field.tag() {
        Tag::UtcTime => matches!(field.value(), [b'5' | b'6', ..]),
        _ => field.value() < &b"1970"[..],
    };
    if is_before_1970 {
        return DateTime::new(1970, 1, 1, 0, 0, 0).ok();
    }
    let time = Time::from_der(&field.to_der().ok()?).ok()?;
    Some(time.to_date_time())
}

/// Returns the seconds since 1970.
pub(super) fn unix_s(date: DateTime) -> i64 {
    date.unix_duration().as_secs().cast_signed()
}

impl Parsed {
    /// Returns the first extension of a type, unless it is damaged.
    pub(super) fn extension<T: AssociatedOid + DecodeOwned>(&self) -> Option<T> {
        let extension = self.extensions.iter().find(|extension| extension.extn_id == T::OID)?;
        T::from_der(extension.extn_value.as_bytes()).ok()
    }

    pub(super) fn has_extension(&self, oid: ObjectIdentifier) -> bool {
        self.extensions.iter().any(|extension| extension.extn_id == oid)
    }

    pub(super) fn subject_name(&self) -> der::Result<Name> {
        Name::from_der(&self.subject)
    }

    pub(super) fn common_name(&self) -> Option<String> {
        let name = self.subject_name().ok()?;
        name.iter().find(|attribute| attribute.oid == rfc4519::CN).and_then(text_of)
    }

    /// Returns the subject as `OU=unit, CN=name`, in the order of the certificate.
    pub(super) fn subject_text(&self) -> String {
        let name = self.subject_name().unwrap_or_default();
        let mut parts = Vec::new();
        for part in name.iter_rdn() {
            let attributes: Vec<String> = part.iter().map(show).collect();
            parts.push(attributes.join(" + "));
        }
        parts.join(", ")
    }
}

fn show(attribute: &AttributeTypeAndValue) -> String {
    let abbreviation = ABBREVIATIONS.iter().find(|(oid, _)| *oid == attribute.oid);
    match (abbreviation, text_of(attribute)) {
        (Some((_, abbreviation)), Some(text)) => format!("{abbreviation}={text}"),
        (None, Some(text)) => format!("OID({})={text}", attribute.oid),
        (_, None) => attribute.to_string(),
    }
}

fn text_of(attribute: &AttributeTypeAndValue) -> Option<String> {
    if attribute.value.tag() == Tag::BmpString {
        return Some(attribute.value.decode_as::<BmpString>().ok()?.to_string());
    }
    String::from_utf8(attribute.value.value().to_vec()).ok()
}
