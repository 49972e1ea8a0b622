//! The settings for probes and metrics, and the options of `ready`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args};
#[cfg(feature = "otlp")]
use raft_kv_server::telemetry::traces::TraceEndpoint;

use super::DATA_DIR_VARIABLE;
use super::start::parse_socket_addr;
use crate::installed::default_data_dir;

/// The listener for probes and metrics, whose clients need no certificate.
#[derive(Args, Debug, Clone)]
pub struct MonitoringArgs {
    /// Address to listen on for health probes and metrics (TCP), usually with port 2381. Clients
    /// need no certificate. Off by default
    #[arg(long, value_name = "IP:PORT", value_parser = parse_socket_addr)]
    pub metrics_addr: Option<SocketAddr>,
    /// Whether health probes and metrics use TLS, with the member's certificate
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value = "false",
        default_missing_value = "true"
    )]
    pub metrics_tls: bool,
}

#[derive(Args, Debug)]
pub struct ReadyArgs {
    /// Data directory of the member
    #[arg(long, value_name = "DIR", env = DATA_DIR_VARIABLE, hide_env_values = true, default_value_os_t = default_data_dir())]
    pub data_dir: PathBuf,
}

/// The settings for traces of requests.
#[derive(Args, Clone, Debug)]
pub struct TraceArgs {
    /// URL of an OpenTelemetry collector that receives traces of requests, such as
    /// http://localhost:4318 [default: no traces]
    #[arg(long, value_name = "URL")]
    pub trace_endpoint: Option<TraceEndpoint>,
    /// Fraction of requests to trace, from 0 to 1. If a request has a `traceparent` header, the
    /// client's sampling decision applies instead
    #[arg(long, value_name = "RATIO", value_parser = parse_ratio, default_value = "0.001")]
    pub trace_ratio: f64,
}

/// Without the feature `otlp`, no endpoint is valid.
#[cfg(not(feature = "otlp"))]
#[derive(Clone, Debug)]
pub enum TraceEndpoint {}

#[cfg(not(feature = "otlp"))]
impl std::str::FromStr for TraceEndpoint {
    type Err = String;

    fn from_str(_: &str) -> Result<Self, String> {
        Err(crate::failure::Failure::missing_feature("otlp").message)
    }
}

fn parse_ratio(text: &str) -> Result<f64, String> {
    let ratio = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| "expected a number from 0 to 1".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_from_zero_to_one() {
        for (given, expect) in [
            ("0", Some(0.0)),
            ("0.001", Some(0.001)),
            ("1", Some(1.0)),
            ("1.1", None),
            ("-1", None),
        ] {
            assert_eq!(parse_ratio(given).ok(), expect, "{given}");
        }
        assert!(parse_ratio("NaN").is_err() && parse_ratio("").is_err());
    }
}
