//! Bounds the chunks of an `aws-chunked` body, each of which `s3s` holds in memory. Pure.

use bytes::Bytes;
use hyper::HeaderMap;

const SIGNED_CHUNK_MAX: usize = 2 << 20;
const LINE_MAX: usize = 256;

/// Refuses large signed chunks, and splits unsigned ones: the Go SDK sends a whole object as one.
#[derive(Default)]
pub(crate) struct Framing {
    /// False from the trailers on.
    has_chunks: bool,
    is_signed: bool,
    line: Vec<u8>,
    /// The data that the present chunk still lacks.
    left: usize,
}

impl Framing {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let mode = headers.get("x-amz-content-sha256").map_or(&[][..], |value| value.as_bytes());
        Self {
            has_chunks: mode.starts_with(b"STREAMING-"),
            is_signed: mode.starts_with(b"STREAMING-AWS4"),
            ..Self::default()
        }
    }

    pub(crate) fn feed(&mut self, mut input: Bytes) -> Result<Vec<Bytes>, &'static str> {
        let mut output = Vec::new();
        while self.has_chunks && !input.is_empty() {
            if self.left == 0 {
                let end = input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1);
                self.line.extend(input.split_to(end));
                output.extend(self.end_line()?);
                continue;
            }
            let data = input.split_to(self.left.min(input.len()));
            self.left -= data.len();
            match self.is_signed {
                true => output.push(data),
                false => output.extend([format!("{:x}\r\n", data.len()).into(), data, "\r\n".into()]),
            }
        }
        output.extend(Some(input).filter(|rest| !rest.is_empty()));
        Ok(output)
    }

    fn end_line(&mut self) -> Result<Option<Bytes>, &'static str> {
        if !self.line.ends_with(b"\n") {
            return if self.line.len() > LINE_MAX { Err("a chunk's header is too long") } else { Ok(None) };
        }
        let line = std::mem::take(&mut self.line);
        if line != b"\r\n" {
            let digits = str::from_utf8(&line).ok().and_then(|line| line.split([';', '\r']).next());
            self.left = digits
                .and_then(|digits| usize::from_str_radix(digits, 16).ok())
                .ok_or("a chunk has no length")?;
            self.has_chunks = self.left > 0;
        }
        if self.is_signed && self.left > SIGNED_CHUNK_MAX {
            return Err("a signed chunk has at most 2 MiB");
        }
        Ok((self.is_signed || !self.has_chunks).then(|| line.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(is_signed: bool, body: &str, step: usize) -> Result<Vec<u8>, &'static str> {
        let mut framing = Framing { has_chunks: true, is_signed, ..Framing::default() };
        let pieces = body.as_bytes().chunks(step).map(|piece| framing.feed(Bytes::copy_from_slice(piece)));
        Ok(pieces.collect::<Result<Vec<_>, _>>()?.concat().concat())
    }

    #[test]
    fn no_chunk_is_unbounded() {
        let signed = "2;s=1\r\na\n\r\n0;s=2\r\nx:y\r\n\r\n";
        (1..30).for_each(|step| assert_eq!(pass(true, signed, step).unwrap(), signed.as_bytes()));
        assert_eq!(pass(false, "2\r\nab\r\n0\r\nx:y\r\n", 1).unwrap(), b"1\r\na\r\n1\r\nb\r\n0\r\nx:y\r\n");
        assert!(pass(true, "200001;s=1\r\n", 5).is_err() && pass(false, &"0".repeat(300), 5).is_err());
    }
}
