//! The x86-64 GFNI kernel. A product is one instruction, which applies a bit matrix to each byte.
#![expect(unsafe_code, reason = "CPU features are detected at run time")]

use std::arch::x86_64::{__m256i, _mm256_gf2p8affine_epi64_epi8, _mm256_set1_epi64x};

use super::avx2::{add, load, store, zero};
use super::{BLOCK, Block, OutputMode, combine};
use crate::factor::Factor;

#[inline]
#[target_feature(enable = "avx2,gfni")]
fn multiply(factor: &Factor, bytes: __m256i) -> __m256i {
    _mm256_gf2p8affine_epi64_epi8::<0>(bytes, _mm256_set1_epi64x(factor.bits.cast_signed()))
}

combine!("avx2,gfni", 32);
