//! Erasure-coded chunks: encoding pieces into shards, and patches. Pure.

pub(crate) mod patch;
pub(crate) mod pieces;
pub(crate) mod split;
