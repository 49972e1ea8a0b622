//! The errors of measurements. They are only shown, so one type holds them all.

/// The result of a step of a measurement.
pub type Result<T = (), E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;
