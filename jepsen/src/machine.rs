//! The machines of the members. Real clusters are rarely made of equal machines, so the suites draw
//! each member's disk, memory and link from the seed.

use std::fmt;

use rand::SeedableRng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use crate::disk::WriteLimit;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The sizes of the volumes, beginning with the minimum.
const VOLUME_BYTES: [u64; 3] = [4 * GIB, 8 * GIB, 20 * GIB];
/// Every member has its reserve free, because the faults need the others to form a quorum.
const FREE_BYTES: [Option<u64>; 3] = [Some(1400 * MIB), Some(2500 * MIB), None];
const DISK_BYTES_PER_SECOND: [Option<u64>; 3] = [Some(25 * MIB), Some(125 * MIB), None];
const MEMORY_BYTES: [u64; 3] = [256 * MIB, GIB, 4 * GIB];
const LINK_BITS_PER_SECOND: [Option<u64>; 3] = [Some(50_000_000), Some(200_000_000), None];

/// The machine of one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Machine {
    /// The size of its volume, in bytes.
    pub volume_bytes: u64,
    /// The bytes that other files leave free on that volume, or `None` if there are no other files.
    pub free_bytes: Option<u64>,
    /// The speed at which the volume writes, in bytes per second, or `None` for no limit.
    pub disk_bytes_per_second: Option<u64>,
    /// The member's `--memory`, in bytes.
    pub memory_bytes: u64,
    /// The speed at which it receives, in bits per second, or `None` for no limit.
    pub link_bits_per_second: Option<u64>,
}

impl Machine {
    /// Returns the machine of the member with this `index` in the run with this `seed`.
    pub fn draw(seed: u64, index: usize) -> Self {
        fn pick<T: Copy>(choices: [T; 3], rng: &mut ChaCha8Rng) -> T {
            *choices.choose(rng).expect("there are three choices")
        }

        // Stream 0 selects the faults.
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(index as u64 + 1);
        Self {
            volume_bytes: pick(VOLUME_BYTES, &mut rng),
            free_bytes: pick(FREE_BYTES, &mut rng),
            memory_bytes: pick(MEMORY_BYTES, &mut rng),
            link_bits_per_second: pick(LINK_BITS_PER_SECOND, &mut rng),
            disk_bytes_per_second: pick(DISK_BYTES_PER_SECOND, &mut rng)
                .filter(|_| WriteLimit::Bytes.is_supported()),
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a volume of {} GiB", self.volume_bytes / GIB)?;
        if let Some(bytes) = self.free_bytes {
            write!(f, " with {} MiB free", bytes / MIB)?;
        }
        if let Some(bytes) = self.disk_bytes_per_second {
            write!(f, " that writes {} MiB/s", bytes / MIB)?;
        }
        write!(f, ", {} MiB of memory", self.memory_bytes / MIB)?;
        match self.link_bits_per_second {
            Some(bits) => write!(f, ", a link of {} Mbit/s", bits / 1_000_000),
            None => Ok(()),
        }
    }
}
