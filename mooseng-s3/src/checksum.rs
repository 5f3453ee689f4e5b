//! The checksums of the headers `x-amz-checksum-*`.

use base64_simd::STANDARD;
use crc_fast::CrcAlgorithm;
use s3s::checksum::ChecksumHasher;

use crate::call::Call;
use crate::error::{Result, require};

const PREFIX: &str = "x-amz-checksum-";
pub(crate) const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// The checksum fields of a message, in the order of [`ALGORITHMS`].
macro_rules! fields {
    ($message:expr) => {
        [
            &mut $message.checksum_crc32,
            &mut $message.checksum_crc32c,
            &mut $message.checksum_crc64nvme,
            &mut $message.checksum_sha1,
            &mut $message.checksum_sha256,
        ]
    };
}
pub(crate) use fields;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Checksum {
    #[prost(string, tag = "1")]
    pub(crate) algorithm: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
    /// Whether it covers the checksums of the parts, instead of the content.
    #[prost(bool, tag = "3")]
    pub(crate) is_composite: bool,
}

impl Checksum {
    /// Returns the checksum that a request states, announces or asks for, without a value.
    pub(crate) fn requested(call: &Call) -> Result<Option<Self>> {
        let trailer = call.header("x-amz-trailer").map(str::to_ascii_lowercase);
        let names = trailer.as_deref().into_iter().chain(call.headers.keys().map(|name| name.as_str()));
        // `x-amz-checksum-crc32` names an algorithm, but three headers with the same prefix are options.
        let mut stated = names
            .filter_map(|name| name.strip_prefix(PREFIX))
            .filter(|name| !["algorithm", "type", "mode"].contains(name));
        let Some(algorithm) =
            stated.next().or(call.header("x-amz-checksum-algorithm")).map(str::to_ascii_lowercase)
        else {
            return Ok(None);
        };
        require!(
            stated.all(|other| other == algorithm),
            InvalidRequest,
            "A request has at most one checksum."
        );
        require!(
            ALGORITHMS.contains(&&algorithm[..]),
            NotImplemented,
            "Use one of the checksums {}.",
            ALGORITHMS.join(", ")
        );
        Ok(Some(Self { algorithm, ..Self::default() }))
    }

    pub(crate) fn hasher(&self) -> ChecksumHasher {
        let [crc32, crc32c, crc64nvme, sha1, sha256] = ALGORITHMS.map(|name| name == self.algorithm);
        ChecksumHasher {
            crc32: crc32.then(Default::default),
            crc32c: crc32c.then(Default::default),
            crc64nvme: crc64nvme.then(Default::default),
            sha1: sha1.then(Default::default),
            sha256: sha256.then(Default::default),
            ..ChecksumHasher::default()
        }
    }

    pub(crate) fn finish(&mut self, hasher: ChecksumHasher) {
        let mut sums = hasher.finalize();
        self.value = fields!(sums).into_iter().find_map(Option::take).unwrap_or_default();
    }

    /// Compares the value with the request's header or trailer.
    pub(crate) fn verify(&self, call: &Call) -> Result<()> {
        let name = format!("{PREFIX}{}", self.algorithm);
        let trailer = call.trailers.get().and_then(|all| all.get(&name).cloned());
        require!(
            trailer.is_some() || call.header("x-amz-trailer").is_none(),
            IncompleteBody,
            "The trailer {name} is missing."
        );
        // A composite checksum ends with `-` and the number of parts, which a client may omit.
        let bare = self.value.split('-').next().unwrap_or_default();
        let agrees = trailer
            .iter()
            .chain(call.headers.get(&name))
            .all(|stated| *stated == self.value || stated == bare);
        require!(agrees, BadDigest, "The content does not have the stated {name}.");
        Ok(())
    }

    pub(crate) fn kind(&self) -> &'static str {
        if self.is_composite { "COMPOSITE" } else { "FULL_OBJECT" }
    }

    pub(crate) fn reply(&self, call: &mut Call) {
        call.reply(&format!("{PREFIX}{}", self.algorithm), self.value.as_bytes());
        call.reply("x-amz-checksum-type", self.kind().as_bytes());
    }

    /// Sets this algorithm's field among a message's `fields!`, and clears the others.
    pub(crate) fn fill(&self, fields: [&mut Option<String>; 5]) {
        for (field, name) in fields.into_iter().zip(ALGORITHMS) {
            *field = (name == self.algorithm).then(|| self.value.clone());
        }
    }

    /// Computes the value from the checksums and lengths of parts.
    pub(crate) fn combine(&mut self, parts: &[(&str, u64)]) {
        let digests =
            parts.iter().map(|(value, length)| (STANDARD.decode_to_vec(value).unwrap_or_default(), *length));
        if self.is_composite {
            let mut hasher = self.hasher();
            for (digest, _) in digests {
                hasher.update(&digest);
            }
            self.finish(hasher);
            self.value += &format!("-{}", parts.len());
            return;
        }
        // CRCs are combined as `u64`, of which a 32-bit CRC leaves the four leading bytes unused.
        let (algorithm, unused) = match &self.algorithm[..] {
            "crc32" => (CrcAlgorithm::Crc32IsoHdlc, 4),
            "crc32c" => (CrcAlgorithm::Crc32Iscsi, 4),
            _ => (CrcAlgorithm::Crc64Nvme, 0),
        };
        let number = |digest: Vec<u8>| digest.into_iter().fold(0, |high, byte| high << 8 | u64::from(byte));
        let whole = digests.fold(0, |before, (digest, length)| {
            crc_fast::checksum_combine(algorithm, before, number(digest), length)
        });
        self.value = STANDARD.encode_to_string(&whole.to_be_bytes()[unused..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_combine_to_the_crc_of_the_whole() {
        for algorithm in &ALGORITHMS[..3] {
            let [mut one, two, none, whole] = ["123", "456789", "", "123456789"].map(|data| {
                let mut sum = Checksum { algorithm: algorithm.to_string(), ..Checksum::default() };
                let mut hasher = sum.hasher();
                hasher.update(data.as_bytes());
                sum.finish(hasher);
                sum
            });
            one.combine(&[(&one.value.clone(), 3), (&two.value, 6), (&none.value, 0)]);
            assert_eq!(one, whole);
        }
    }
}
