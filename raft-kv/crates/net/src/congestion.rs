//! Congestion control: quinn's CUBIC (RFC 9438), except that it ignores the packets that are lost
//! before the peer responds for the first time.
//!
//! Members keep dialing a member that is down. When it returns, the connection that succeeds has
//! usually lost its first packets, only because nothing was listening yet. CUBIC would end slow start
//! at once, and then widen its window by about one packet per round trip. With a round trip of 50 ms,
//! the returning member would wait ten seconds for a bandwidth of 50 Mbit/s. TCP does not end slow
//! start for a lost SYN either (RFC 5681, §3.1).

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

/// Creates the congestion controller of each connection.
pub(crate) struct CongestionControl;

impl ControllerFactory for CongestionControl {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, current_mtu);
        Box::new(CubicAfterFirstResponse { cubic, first_response: None })
    }
}

struct CubicAfterFirstResponse {
    cubic: Box<dyn Controller>,
    /// When the peer first acknowledged a packet.
    first_response: Option<Instant>,
}

impl Controller for CubicAfterFirstResponse {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.first_response.get_or_insert(now);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        // Until the first response, no more than the small initial window is in flight.
        if self.first_response.is_some_and(|first_response| sent >= first_response) {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_acked: Option<u64>,
    ) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), first_response: self.first_response })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
