//! The code of the fuzz targets as a library.

// The files of other crates are included, because those crates link RocksDB. With the flags of the
// fuzzer it would have to be compiled again.
#[path = "../../jepsen/src/history.rs"]
pub mod history;
#[path = "../../jepsen/src/interning.rs"]
pub mod interning;
#[path = "../../jepsen/src/workload/registers.rs"]
pub mod workload;

pub mod api;
pub mod brute_force;
pub mod checker;
pub mod targets;
