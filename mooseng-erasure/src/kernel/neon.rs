//! The AArch64 NEON kernel. A product is the sum of two table look-ups, one for each nibble.
#![expect(
    unsafe_code,
    reason = "vectors are loaded and stored by pointers, and CPU features are detected at run time"
)]

use std::arch::aarch64::{
    uint8x16_t, vandq_u8, vdupq_n_u8, veorq_u8, vld1q_u8, vqtbl1q_u8, vshrq_n_u8, vst1q_u8,
};

use super::{BLOCK, Block, OutputMode, combine};
use crate::factor::Factor;

#[inline]
#[target_feature(enable = "neon")]
fn zero() -> uint8x16_t {
    vdupq_n_u8(0)
}

#[inline]
#[target_feature(enable = "neon")]
fn load(bytes: &[u8; 16]) -> uint8x16_t {
    // SAFETY: reads 16 bytes from a 16-byte array.
    unsafe { vld1q_u8(bytes.as_ptr()) }
}

#[inline]
#[target_feature(enable = "neon")]
fn store(vector: uint8x16_t, bytes: &mut [u8; 16]) {
    // SAFETY: writes 16 bytes to a 16-byte array.
    unsafe { vst1q_u8(bytes.as_mut_ptr(), vector) }
}

#[inline]
#[target_feature(enable = "neon")]
fn add(a: uint8x16_t, b: uint8x16_t) -> uint8x16_t {
    veorq_u8(a, b)
}

#[inline]
#[target_feature(enable = "neon")]
fn multiply(factor: &Factor, bytes: uint8x16_t) -> uint8x16_t {
    let low = vqtbl1q_u8(load(&factor.low), vandq_u8(bytes, vdupq_n_u8(15)));
    add(low, vqtbl1q_u8(load(&factor.high), vshrq_n_u8::<4>(bytes)))
}

combine!("neon", 16);
