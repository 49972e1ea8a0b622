//! Helpers for the targets that interpret their input as a sequence of choices.

use arbitrary::{Result, Unstructured};

/// Repeats `step` until the input is used up, but at most `max` times.
pub fn repeat(
    u: &mut Unstructured,
    max: usize,
    mut step: impl FnMut(&mut Unstructured) -> Result<()>,
) {
    for _ in 0..max {
        if u.is_empty() || step(u).is_err() {
            return;
        }
    }
}

/// Returns up to `max` bytes of the input.
pub fn some_bytes<'a>(u: &mut Unstructured<'a>, max: usize) -> Result<&'a [u8]> {
    let len = u.int_in_range(0..=max)?;
    u.bytes(len.min(u.len()))
}

/// Returns `count` deterministic seeds of `len` pseudorandom bytes each. The fuzzer's mutations
/// turn them into useful choices.
pub fn noise(count: u32, len: u32) -> Vec<Vec<u8>> {
    let byte = |seed: u32, at: u32| {
        (at.wrapping_mul(seed * 2 + 1).wrapping_mul(2_654_435_761) >> 21) as u8
    };
    (1..=count).map(|seed| (1..=len).map(|at| byte(seed, at)).collect()).collect()
}
