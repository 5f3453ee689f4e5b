//! Encodes the scrub checkpoint stored on each disk: a few lines of text, written atomically. See
//! `docs/formats/scrub.md`.

use mooseng_types::{ChunkId, ReplicaId};

use crate::scrub::schedule::Progress;

const TITLE: &str = "mooseng scrub, format 1";

/// Encodes a checkpoint.
pub(crate) fn encode(progress: &Progress) -> Vec<u8> {
    let yes = |yes: bool| if yes { "yes" } else { "no" };
    let position = match progress.position {
        Some(replica) => format!("{:016x} {}", replica.chunk().raw(), replica.index()),
        None => "none".into(),
    };
    let text = format!(
        "{TITLE}\nstarted {}\nunder_way {}\npaused {}\nposition {position}\ndone {}\nleft {}\ncomplete {}\ndamaged {}\n",
        progress.started_unix_s,
        yes(progress.in_progress),
        yes(progress.paused),
        progress.done,
        progress.remaining,
        progress.last_complete_unix_s,
        progress.damaged_found,
    );
    let crc = crc32c::crc32c(text.as_bytes());
    format!("{text}crc32c {crc:08x}\n").into_bytes()
}

/// Decodes a checkpoint. Returns `None` if it is damaged or in an unknown format.
pub(crate) fn decode(bytes: &[u8]) -> Option<Progress> {
    let mut lines = std::str::from_utf8(bytes).ok()?.lines();
    if lines.next()? != TITLE {
        return None;
    }
    let mut value = |key: &str| lines.next()?.strip_prefix(key)?.strip_prefix(' ');
    let progress = Progress {
        started_unix_s: value("started")?.parse().ok()?,
        in_progress: value("under_way")? == "yes",
        paused: value("paused")? == "yes",
        position: position(value("position")?)?,
        done: value("done")?.parse().ok()?,
        remaining: value("left")?.parse().ok()?,
        last_complete_unix_s: value("complete")?.parse().ok()?,
        damaged_found: value("damaged")?.parse().ok()?,
    };
    // Re-encoding verifies the checksum and rejects extra content.
    (encode(&progress) == bytes).then_some(progress)
}

/// Parses a position. The outer `None` is a syntax error, the inner one means no position yet.
#[expect(clippy::option_option, reason = "the text can state that there is no position yet")]
fn position(text: &str) -> Option<Option<ReplicaId>> {
    if text == "none" {
        return Some(None);
    }
    let (chunk, index) = text.split_once(' ')?;
    let chunk = ChunkId::from_raw(u64::from_str_radix(chunk, 16).ok()?);
    ReplicaId::new(chunk, index.parse().ok()?).map(Some)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn progress() -> Progress {
        Progress {
            started_unix_s: 1_790_000_000,
            in_progress: true,
            paused: false,
            position: ReplicaId::new(ChunkId::from_raw(0x123f), 7),
            done: 12,
            remaining: 88,
            last_complete_unix_s: 1_789_000_000,
            damaged_found: 2,
        }
    }

    #[test]
    fn checkpoint_format_is_stable() {
        let golden = "mooseng scrub, format 1\nstarted 1790000000\nunder_way yes\npaused no\n\
            position 000000000000123f 7\ndone 12\nleft 88\ncomplete 1789000000\ndamaged 2\ncrc32c ";
        let bytes = encode(&progress());
        let text = String::from_utf8(bytes.clone()).unwrap();
        assert_eq!(text.strip_prefix(golden), Some("29a0f9de\n"));
        assert_eq!(decode(&bytes), Some(progress()));
    }

    #[test]
    fn corrupt_checkpoint_is_rejected() {
        let bytes = encode(&progress());
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed), None, "byte {at}");
            assert_eq!(decode(&bytes[..at]), None);
        }
        assert_eq!(decode(b""), None);
    }

    proptest! {
        #[test]
        fn checkpoint_round_trips(
            numbers: [u64; 5], flags: [bool; 2], position in prop::option::of((any::<u64>(), 0..=ReplicaId::INDEX_MAX)),
        ) {
            let [started_unix_s, done, remaining, last_complete_unix_s, damaged_found] = numbers;
            let [in_progress, paused] = flags;
            let position = position.and_then(|(chunk, index)| ReplicaId::new(ChunkId::from_raw(chunk), index));
            let progress = Progress {
                started_unix_s, in_progress, paused, position, done, remaining, last_complete_unix_s, damaged_found,
            };
            prop_assert_eq!(decode(&encode(&progress)), Some(progress));
        }
    }
}
