//! The x86-64 AVX-512 kernel. It works like the AVX2 kernel, on 64 bytes at once.
#![expect(
    unsafe_code,
    reason = "vectors are loaded and stored by pointers, and CPU features are detected at run time"
)]

use std::arch::x86_64::{
    __m128i, __m512i, _mm_loadu_si128, _mm512_and_si512, _mm512_broadcast_i32x4, _mm512_loadu_si512,
    _mm512_set1_epi8, _mm512_setzero_si512, _mm512_shuffle_epi8, _mm512_srli_epi64, _mm512_storeu_si512,
    _mm512_xor_si512,
};

use super::{BLOCK, Block, OutputMode, combine};
use crate::factor::Factor;

#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn zero() -> __m512i {
    _mm512_setzero_si512()
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn load(bytes: &[u8; 64]) -> __m512i {
    // SAFETY: reads 64 bytes from a 64-byte array; no alignment is required.
    unsafe { _mm512_loadu_si512(bytes.as_ptr().cast()) }
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn store(vector: __m512i, bytes: &mut [u8; 64]) {
    // SAFETY: writes 64 bytes to a 64-byte array; no alignment is required.
    unsafe { _mm512_storeu_si512(bytes.as_mut_ptr().cast(), vector) }
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn add(a: __m512i, b: __m512i) -> __m512i {
    _mm512_xor_si512(a, b)
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn table(products: &[u8; 16]) -> __m512i {
    let products: *const __m128i = products.as_ptr().cast();
    // SAFETY: reads 16 bytes from a 16-byte array; no alignment is required.
    _mm512_broadcast_i32x4(unsafe { _mm_loadu_si128(products) })
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw")]
fn multiply(factor: &Factor, bytes: __m512i) -> __m512i {
    let nibble_mask = _mm512_set1_epi8(15);
    let low = _mm512_and_si512(bytes, nibble_mask);
    let high = _mm512_and_si512(_mm512_srli_epi64::<4>(bytes), nibble_mask);
    let low = _mm512_shuffle_epi8(table(&factor.low), low);
    add(low, _mm512_shuffle_epi8(table(&factor.high), high))
}

combine!("avx512f,avx512bw", 64);
