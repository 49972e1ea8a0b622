//! What the plots of the benchmarks have in common.

use plotters::style::RGBColor;

/// The color of etcd's lines.
pub const ETCD_COLOR: RGBColor = RGBColor(140, 140, 140);
/// The color of raft-kv's lines.
pub const RAFT_KV_COLOR: RGBColor = RGBColor(20, 100, 200);
