//! Reads the few fields of a certificate that MooseNG uses. `webpki` verifies certificates; this module does not.
//!
//! `x509_cert::Certificate` would refuse a whole certificate for one field that it cannot represent, such as a date
//! before 1970 or an extension with a very large number. An operator's CA may have those, and a stored CA must stay
//! usable, so the fields are decoded one by one.

use std::time::Duration;

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::BmpString;
use x509_cert::der::oid::db::{DB, rfc3280, rfc4519, rfc5280};
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{self, AnyRef, DateTime, Decode as _, DecodeOwned, Encode as _, Tag, Tagged as _};
use x509_cert::ext::Extension;
use x509_cert::name::Name;

use super::error::{PkiError, invalid};

/// The labels of the attributes of a name. They differ from the library's, and scripts may compare them.
const LABELS: [(ObjectIdentifier, &str); 14] = [
    (rfc4519::CN, "CN"),
    (rfc4519::C, "C"),
    (rfc4519::L, "L"),
    (rfc4519::ST, "ST"),
    (rfc4519::O, "O"),
    (rfc4519::OU, "OU"),
    (rfc4519::DC, "DC"),
    (rfc3280::EMAIL_ADDRESS, "Email"),
    (rfc4519::SN, "surname"),
    (rfc4519::STREET, "streetAddress"),
    (rfc4519::GIVEN_NAME, "givenName"),
    (ObjectIdentifier::new_unwrap("1.3.6.1.4.1.311.60.2.1.1"), "msJurisdictionLocality"),
    (ObjectIdentifier::new_unwrap("1.3.6.1.4.1.311.60.2.1.2"), "msJurisdictionStateOrProvince"),
    (ObjectIdentifier::new_unwrap("1.3.6.1.4.1.311.60.2.1.3"), "msJurisdictionCountry"),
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
            // This skips an extension whose number `x509-cert` cannot represent. MooseNG reads no such extension.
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

/// Reads a `UTCTime` or a `GeneralizedTime`, also in the forms that RFC 5280 forbids: without seconds, with a fraction, or with
/// an offset from UTC. A time before 1970 becomes 1970.
fn date(field: AnyRef<'_>) -> Option<DateTime> {
    let text = str::from_utf8(field.value()).ok()?;
    let (local, zone) = text.split_at(text.find(['Z', '+', '-']).unwrap_or(text.len()));
    let whole_seconds = local.split(['.', ',']).next()?;
    let century = match (field.tag(), whole_seconds.as_bytes()) {
        (Tag::UtcTime, [b'5'..=b'9', ..]) => "19",
        (Tag::UtcTime, _) => "20",
        _ => "",
    };
    // YYYYMMDDhhmmss, with zeros for what is missing at the end.
    let digits = format!("{:0<14}", [century, whole_seconds].concat());
    let year: u16 = digits.get(..4)?.parse().ok()?;
    if year < 1970 {
        return DateTime::from_unix_duration(Duration::ZERO).ok();
    }
    let number_at = |at| two_digits(&digits, at);
    let local =
        DateTime::new(year, number_at(4)?, number_at(6)?, number_at(8)?, number_at(10)?, number_at(12)?)
            .ok()?;

    let utc = match zone.as_bytes().first() {
        Some(b'+') => local.unix_duration().saturating_sub(offset(zone)?),
        Some(b'-') => local.unix_duration() + offset(zone)?,
        _ => local.unix_duration(),
    };
    // An offset can lead past the year 9999.
    Some(DateTime::from_unix_duration(utc).unwrap_or(local))
}

/// Reads `+hhmm` or `-hhmm`, without its sign. The minutes are optional.
fn offset(zone: &str) -> Option<Duration> {
    let hours = two_digits(zone, 1)?;
    let minutes = two_digits(zone, 3).unwrap_or(0);
    Some(Duration::from_hours(hours.into()) + Duration::from_mins(minutes.into()))
}

fn two_digits(text: &str, at: usize) -> Option<u8> {
    text.get(at..at + 2)?.parse().ok()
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

    /// Whether `basicConstraints` has `CA:TRUE`. The path length that may follow can exceed the byte that `x509-cert` has for it.
    pub(super) fn is_ca(&self) -> bool {
        let constraints =
            self.extensions.iter().find(|extension| extension.extn_id == rfc5280::ID_CE_BASIC_CONSTRAINTS);
        let Some(constraints) = constraints else { return false };
        let fields = Vec::<AnyRef<'_>>::from_der(constraints.extn_value.as_bytes()).unwrap_or_default();
        fields.first().is_some_and(|flag| flag.tag() == Tag::Boolean && flag.value() != [0])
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
    let Some(text) = text_of(attribute) else { return attribute.to_string() };
    if let Some((_, label)) = LABELS.iter().find(|(oid, _)| *oid == attribute.oid) {
        return format!("{label}={text}");
    }
    match DB.find_names_for_oid(attribute.oid).min_by_key(|name| name.len()) {
        Some(name) => format!("{name}={text}"),
        None => format!("OID({})={text}", attribute.oid),
    }
}

fn text_of(attribute: &AttributeTypeAndValue) -> Option<String> {
    if attribute.value.tag() == Tag::BmpString {
        return Some(attribute.value.decode_as::<BmpString>().ok()?.to_string());
    }
    String::from_utf8(attribute.value.value().to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_read_in_every_form() {
        let read =
            |tag, text: &str| date(AnyRef::new(tag, text.as_bytes()).unwrap()).map(|date| date.to_string());
        for (tag, text, expected) in [
            (Tag::UtcTime, "370116130016Z", "2037-01-16T13:00:16Z"),
            (Tag::UtcTime, "9901161300Z", "1999-01-16T13:00:00Z"),
            (Tag::UtcTime, "370116130016+0130", "2037-01-16T11:30:16Z"),
            (Tag::UtcTime, "600116130016Z", "1970-01-01T00:00:00Z"),
            (Tag::GeneralizedTime, "20570116230016.25-0200", "2057-01-17T01:00:16Z"),
            (Tag::GeneralizedTime, "99991231235959-0100", "9999-12-31T23:59:59Z"),
        ] {
            assert_eq!(read(tag, text).as_deref(), Some(expected), "{text}");
        }
        for text in ["", "371316130016Z", "37011613001\u{e9}Z", "370116130016+"] {
            assert_eq!(read(Tag::UtcTime, text), None, "{text}");
        }
    }

    #[test]
    fn attributes_without_an_abbreviation_keep_their_names() {
        for (oid, expected) in [
            ("2.5.4.4", "surname=7"),
            ("2.5.4.5", "serialNumber=7"),
            ("2.5.4.9", "streetAddress=7"),
            ("2.5.4.42", "givenName=7"),
            ("1.3.6.1.4.1.311.60.2.1.3", "msJurisdictionCountry=7"),
        ] {
            let value = der::Any::new(Tag::PrintableString, &b"7"[..]).unwrap();
            assert_eq!(show(&AttributeTypeAndValue { oid: oid.parse().unwrap(), value }), expected);
        }
    }
}
