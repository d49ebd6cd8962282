//! The instructions of x86-64 and of 64-bit ARM that CRC-32C needs, under common names.
//!
//! `has_crc` tells whether the `add_` functions may be called, and `has_multiply` whether `multiply` may.

#[cfg(target_arch = "x86_64")]
mod processor {
    use std::arch::x86_64::*;

    /// Above this length the `crc32c` crate is faster.
    pub(crate) const MAX_BYTES: usize = 4096;

    #[inline]
    pub(crate) fn has_crc() -> bool {
        is_x86_feature_detected!("sse4.2")
    }

    #[inline]
    pub(crate) fn has_multiply() -> bool {
        is_x86_feature_detected!("pclmulqdq")
    }

    /// The upper half of the register is 0. Narrowing it between two words would cost an instruction.
    #[target_feature(enable = "sse4.2")]
    #[inline]
    pub(crate) fn add_u64(register: u64, value: u64) -> u64 {
        _mm_crc32_u64(register, value)
    }

    pub(crate) use std::arch::x86_64::{
        _mm_crc32_u8 as add_u8, _mm_crc32_u16 as add_u16, _mm_crc32_u32 as add_u32,
    };

    /// The low half of the product without carries.
    #[target_feature(enable = "pclmulqdq")]
    #[inline]
    pub(crate) fn multiply(a: u64, b: u64) -> u64 {
        let [a, b] = [_mm_cvtsi64_si128(a as i64), _mm_cvtsi64_si128(b as i64)];
        _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(a, b)) as u64
    }
}

#[cfg(target_arch = "aarch64")]
mod processor {
    use std::arch::aarch64::{__crc32cd, vmull_p64};
    use std::arch::is_aarch64_feature_detected;

    /// The `crc32c` crate makes a call for every word here, so it is never faster.
    pub(crate) const MAX_BYTES: usize = isize::MAX as usize;

    #[inline]
    pub(crate) fn has_crc() -> bool {
        is_aarch64_feature_detected!("crc")
    }

    /// Rust's feature `aes` includes PMULL.
    #[inline]
    pub(crate) fn has_multiply() -> bool {
        is_aarch64_feature_detected!("aes")
    }

    #[target_feature(enable = "crc")]
    #[inline]
    pub(crate) fn add_u64(register: u64, value: u64) -> u64 {
        __crc32cd(register as u32, value).into()
    }

    pub(crate) use std::arch::aarch64::{
        __crc32cb as add_u8, __crc32ch as add_u16, __crc32cw as add_u32,
    };

    /// The low half of the product without carries.
    #[target_feature(enable = "aes")]
    #[inline]
    pub(crate) fn multiply(a: u64, b: u64) -> u64 {
        vmull_p64(a, b) as u64
    }
}

pub(super) use processor::*;
