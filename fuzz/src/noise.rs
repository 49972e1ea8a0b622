//! Seeds for targets that read choices from their input.

/// Pseudorandom bytes that are always the same.
pub fn noise(seed: u32, len: u32) -> Vec<u8> {
    (0..len).map(|at| ((at + 1).wrapping_mul(seed * 2 + 1).wrapping_mul(2_654_435_761) >> 21) as u8).collect()
}
