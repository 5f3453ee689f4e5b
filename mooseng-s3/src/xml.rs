//! Makes up for the XML that `s3s` cannot read or write. Pure.

use quick_xml::Reader;
use quick_xml::escape::escape;
use quick_xml::events::Event;
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3Result, s3_error};

/// Returns the XML with ordinary escaped text in place of CDATA, which `s3s` would drop, and of character references,
/// most of which it would refuse.
pub(crate) fn plain(xml: &[u8]) -> S3Result<Vec<u8>> {
    let malformed = || s3_error!(MalformedXML, "The body is not well-formed XML in UTF-8.");
    let xml = str::from_utf8(xml).map_err(|_| malformed())?.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(xml);
    let mut output = String::new();
    loop {
        let start = reader.buffer_position() as usize;
        match reader.read_event().map_err(|_| malformed())? {
            Event::Eof => return Ok(output.into()),
            Event::CData(text) => output += &escape(&*text),
            Event::GeneralRef(name) if name.is_char_ref() => {
                output += &escape(name.resolve_char_ref().ok().flatten().ok_or_else(malformed)?.to_string());
            }
            _ => output += xml.get(start..reader.buffer_position() as usize).ok_or_else(malformed)?,
        }
    }
}

pub(crate) fn parse<T: for<'a> Deserialize<'a>>(xml: &[u8]) -> S3Result<T> {
    T::deserialize(&mut Deserializer::new(&plain(xml)?)).map_err(|error| s3_error!(MalformedXML, "{error}"))
}

pub(crate) fn write(value: &impl Serialize) -> S3Result<Vec<u8>> {
    let mut xml = Vec::new();
    value.serialize(&mut Serializer::new(&mut xml)).map_err(s3s::S3Error::internal_error)?;
    Ok(xml)
}

/// Escapes a response's carriage returns, which a parser would turn into newlines, and names the request in an error.
pub(crate) fn completed(xml: &[u8], request_id: &str) -> String {
    let xml = String::from_utf8_lossy(xml).replace('\r', "&#13;");
    match xml.strip_suffix("</Error>") {
        Some(open) => format!("{open}<RequestId>{request_id}</RequestId></Error>"),
        // This is the only response in which S3 has an ETag without quotes.
        None if xml.ends_with("</GetObjectAttributesResponse>") => {
            xml.replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>")
        }
        None => xml,
    }
}

#[cfg(test)]
mod tests {
    use s3s::dto::Delete;

    use super::*;

    #[test]
    fn key_is_the_same_however_it_is_written() {
        for (written, key) in [
            ("<![CDATA[a<&]]>b", "a<&b"),
            ("&#128512;&#x1F600;", "\u{1F600}\u{1F600}"),
            ("&#38;amp;&amp;&#60;", "&amp;&<"),
            (" é&#13;&#1; ", " é\r\u{1} "),
        ] {
            let xml = format!(
                "\u{feff}<?xml version=\"1.0\"?>\r\n<Delete><Object><Key>{written}</Key></Object></Delete>"
            );
            assert_eq!(parse::<Delete>(xml.as_bytes()).unwrap().objects[0].key, key);
        }
        assert!(plain(b"<a>&#xD800;</a>").is_err() && plain(b"<a>\xff</a>").is_err());
    }

    #[test]
    fn only_an_error_gets_the_request_id() {
        assert_eq!(completed(b"<Error>\r</Error>", "7"), "<Error>&#13;<RequestId>7</RequestId></Error>");
        assert_eq!(completed(b"<Result><Error></Error></Result>", "7"), "<Result><Error></Error></Result>");
    }
}
