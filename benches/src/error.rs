//! The error type of the benchmarks. Errors are only displayed, so a single boxed type is enough.

/// The result of a step of a measurement.
pub type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;
