//! What the server records about its clients and their requests. `monitoring` shows the metrics.

pub mod metrics;
#[cfg(feature = "otlp")]
pub mod traces;
