//! Fuzzes frame decoding. Decoded frames must match the bytes sent, however those are split across reads.
#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use mooseng_protocol::frame::{self, Frame, FrameError};

/// Decodes frames until the input ends or is invalid, consuming payloads as a connection does.
fn decode_all(pieces: &[&[u8]]) -> (Vec<Frame>, Option<FrameError>) {
    let (mut input, mut frames, mut payload) = (BytesMut::new(), Vec::new(), 0);
    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            let skipped = payload.min(input.len());
            drop(input.split_to(skipped));
            payload -= skipped;
            if payload > 0 {
                break;
            }
            let before = input.len();
            match frame::decode(&mut input) {
                Ok(Some(found)) => {
                    assert_eq!(before - input.len(), frame::HEADER_SIZE + found.body.len());
                    payload = found.payload_length;
                    frames.push(found);
                }
                Ok(None) => {
                    assert_eq!(input.len(), before, "an incomplete frame consumes no input");
                    break;
                }
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

/// Fixes the first frame's checksum so that the fuzzer reaches the code after the check.
fn repair(bytes: &mut [u8]) {
    if bytes.len() < frame::HEADER_SIZE {
        return;
    }
    bytes[..4].copy_from_slice(b"MNG1");
    let length = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]) as usize;
    let Some(body) = bytes.get(frame::HEADER_SIZE..).and_then(|rest| rest.get(..length)) else { return };
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..28]), body);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
}

fuzz_target!(|data: &[u8]| {
    let Some((&[first, step, flags], rest)) = data.split_first_chunk::<3>() else { return };
    let mut bytes = rest.to_vec();
    if flags & 1 == 1 {
        repair(&mut bytes);
    }
    let whole = decode_all(&[&bytes]);
    let (head, tail) = bytes.split_at(usize::from(first).min(bytes.len()));
    let mut pieces = vec![head];
    pieces.extend(tail.chunks(usize::from(step) + 1));
    assert_eq!(decode_all(&pieces), whole, "decoding must not depend on how the input is split");

    let mut at = 0;
    for found in &whole.0 {
        let again = frame::encode(found.header, &found.body, found.payload_length)
            .expect("a decoded frame is within the limits");
        assert_eq!(bytes[at..at + again.len()], again, "a frame is encoded as it arrived");
        at = (at + again.len() + found.payload_length).min(bytes.len());
    }
});
