//! The x86-64 AVX2 kernel. A product is the sum of two table look-ups, one for each nibble.
#![expect(
    unsafe_code,
    reason = "vectors are loaded and stored by pointers, and CPU features are detected at run time"
)]

use std::arch::x86_64::{
    __m128i, __m256i, _mm_loadu_si128, _mm256_and_si256, _mm256_broadcastsi128_si256, _mm256_loadu_si256,
    _mm256_set1_epi8, _mm256_setzero_si256, _mm256_shuffle_epi8, _mm256_srli_epi64, _mm256_storeu_si256,
    _mm256_xor_si256,
};

use super::{BLOCK, Block, OutputMode, combine};
use crate::factor::Factor;

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn zero() -> __m256i {
    _mm256_setzero_si256()
}

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn load(bytes: &[u8; 32]) -> __m256i {
    // SAFETY: reads 32 bytes from a 32-byte array; no alignment is required.
    unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
}

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn store(vector: __m256i, bytes: &mut [u8; 32]) {
    // SAFETY: writes 32 bytes to a 32-byte array; no alignment is required.
    unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().cast(), vector) }
}

#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn add(a: __m256i, b: __m256i) -> __m256i {
    _mm256_xor_si256(a, b)
}

#[inline]
#[target_feature(enable = "avx2")]
fn table(products: &[u8; 16]) -> __m256i {
    let products: *const __m128i = products.as_ptr().cast();
    // SAFETY: reads 16 bytes from a 16-byte array; no alignment is required.
    _mm256_broadcastsi128_si256(unsafe { _mm_loadu_si128(products) })
}

#[inline]
#[target_feature(enable = "avx2")]
fn multiply(factor: &Factor, bytes: __m256i) -> __m256i {
    let nibble_mask = _mm256_set1_epi8(15);
    let low = _mm256_and_si256(bytes, nibble_mask);
    let high = _mm256_and_si256(_mm256_srli_epi64::<4>(bytes), nibble_mask);
    let low = _mm256_shuffle_epi8(table(&factor.low), low);
    add(low, _mm256_shuffle_epi8(table(&factor.high), high))
}

combine!("avx2", 32);
