//! The *Performance* page, which plots the samples that each member keeps for the last few hours.

use std::time::{Duration, SystemTime};

use axum::response::Response;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Limited};
use maud::{Markup, PreEscaped, html};
use plotters::prelude::*;
use raft_kv::cluster::Member;
use raft_kv::unix_time::{from_seconds, to_seconds};
use raft_kv_server::monitoring::{RECENT_METRICS_PATH, SAMPLE_INTERVAL, Sample};
use tower::ServiceExt;

use super::context::{Console, Fields, Shared};
use super::html::{PERFORMANCE, link, text};
use crate::connect::channel_to;
use crate::failure::Failure;
use crate::output::text::timestamp;

/// The periods that can be shown, in seconds. The first is the default.
const PERIODS: [(&str, i64); 3] = [("1 hour", 3600), ("10 minutes", 600), ("6 hours", 6 * 3600)];
/// The maximum number of points in a line. Each point is the highest of the samples that it covers.
const MAX_POINTS: i64 = 180;
/// A member that takes longer to answer is shown without data.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit for a member's response, in bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const MIB: f64 = (1 << 20) as f64;
/// One color per member, from the palette by Okabe and Ito, which people with color blindness can
/// tell apart.
const COLORS: [RGBColor; 7] = [
    RGBColor(0x56, 0xb4, 0xe9),
    RGBColor(0xe6, 0x9f, 0x00),
    RGBColor(0x00, 0x9e, 0x73),
    RGBColor(0xcc, 0x79, 0xa7),
    RGBColor(0xd5, 0x5e, 0x00),
    RGBColor(0x00, 0x72, 0xb2),
    RGBColor(0x99, 0x99, 0x99),
];

struct Plot {
    title: &'static str,
    value: fn(&Sample) -> Option<f64>,
    label: fn(&f64) -> String,
}

const PLOTS: [Plot; 7] = [
    Plot {
        title: "gRPC requests per second",
        value: |sample| Some(sample.requests),
        label: number,
    },
    Plot { title: "Revisions per second", value: |sample| Some(sample.revisions), label: number },
    Plot {
        title: "Duration of gRPC requests, median",
        value: |sample| sample.request_p50,
        label: milliseconds,
    },
    Plot {
        title: "Duration of gRPC requests, 99th percentile",
        value: |sample| sample.request_p99,
        label: milliseconds,
    },
    Plot {
        title: "Sync of the Raft log, 99th percentile",
        value: |sample| sample.sync_p99,
        label: milliseconds,
    },
    Plot {
        title: "State on disk",
        value: |sample| Some(sample.disk as f64 / MIB),
        label: mebibytes,
    },
    Plot { title: "Memory", value: |sample| Some(sample.memory as f64 / MIB), label: mebibytes },
];

fn number(value: &f64) -> String {
    ((value * 1000.0).round() / 1000.0).to_string()
}

fn milliseconds(seconds: &f64) -> String {
    format!("{} ms", number(&(seconds * 1000.0)))
}

fn mebibytes(size: &f64) -> String {
    format!("{} MiB", number(size))
}

/// Fetches a member's samples. Returns `None` if the member does not respond or has no port for
/// etcd clients.
async fn samples(console: &Console, member: &Member) -> Option<Vec<Sample>> {
    let channel = channel_to(&console.connect, [member.record.client_url.as_str()]).ok()?;
    let request = http::Request::get(RECENT_METRICS_PATH).body(tonic::body::Body::empty()).ok()?;
    let body = Limited::new(channel.oneshot(request).await.ok()?.into_body(), MAX_RESPONSE_BYTES);
    serde_json::from_slice(&body.collect().await.ok()?.to_bytes()).ok()
}

pub async fn page(console: Shared, fields: Fields) -> Response {
    console.page(PERFORMANCE, content(&console, &fields).await)
}

async fn content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let (_, period) =
        *PERIODS.iter().find(|(name, _)| *name == fields.text("period")).unwrap_or(&PERIODS[0]);

    let mut members = console.client.local_members().await?.body;
    members.sort_by(|one, other| one.record.name.cmp(&other.record.name));
    let mut requests = Vec::new();
    for member in &members {
        requests.push(tokio::time::timeout(MEMBER_TIMEOUT, samples(console, member)));
    }
    let all: Vec<_> =
        join_all(requests).await.into_iter().map(|samples| samples.ok().flatten()).collect();

    let now = to_seconds(SystemTime::now());
    // In a new cluster, the plots start at the first sample instead of showing an empty period.
    let first_sample =
        all.iter().flatten().filter_map(|samples| samples.first()).map(|sample| sample.time).min();
    let start = first_sample.unwrap_or(now).clamp(now - period, now - 300);

    let mut periods = PERIODS;
    periods.sort_by_key(|(_, seconds)| *seconds);
    Ok(html! {
        h1 { "Performance" }
        nav.tabs aria-label="Period" {
            @for (name, seconds) in periods {
                a href=(link("performance", &[("period", name)])) aria-current=[(seconds == period).then_some("true")] { (name) }
            }
        }
        #performance data-live="5" {
            p.bar {
                @for ((member, samples), RGBColor(red, green, blue)) in members.iter().zip(&all).zip(COLORS.iter().cycle()) {
                    span {
                        svg.swatch width="12" height="12" { rect width="12" height="12" rx="3" fill=(format!("#{red:02x}{green:02x}{blue:02x}")) {} }
                        " " (text(&member.record.name))
                        @if samples.is_none() { " " span.status.bad { "no data" } }
                    }
                }
                span.dim { "Times are in UTC." }
            }
            .plots {
                @for plot in &PLOTS {
                    figure {
                        figcaption { (plot.title) }
                        // The SVG needs no escaping, because it contains only numbers and times.
                        div role="img" aria-label=(plot.title) { (PreEscaped(draw(plot, &all, start, now).unwrap_or_default())) }
                    }
                }
            }
        }
    })
}

/// Returns the line segments through the samples from `start` to `end`. A gap in the samples starts
/// a new segment.
fn lines(plot: &Plot, samples: &[Sample], start: i64, end: i64) -> Vec<Vec<(i64, f64)>> {
    let step = ((end - start) / MAX_POINTS).max(SAMPLE_INTERVAL.as_secs() as i64);
    let visible = samples.iter().filter(|sample| (start..=end).contains(&sample.time));
    let points: Vec<_> =
        visible.filter_map(|sample| Some((sample.time, (plot.value)(sample)?))).collect();
    let highest = |group: &[(i64, f64)]| {
        (group[0].0, group.iter().map(|(_, value)| *value).fold(0.0, f64::max))
    };

    let points: Vec<_> =
        points.chunk_by(|one, next| one.0 / step == next.0 / step).map(highest).collect();
    points.chunk_by(|one, next| next.0 - one.0 < 3 * step).map(<[_]>::to_vec).collect()
}

/// Draws a plot as SVG, with one line per member. The style sheet sets the colors of labels and
/// axes.
fn draw(plot: &Plot, members: &[Option<Vec<Sample>>], start: i64, end: i64) -> Option<String> {
    let lines: Vec<_> = members
        .iter()
        .map(|samples| lines(plot, samples.as_deref().unwrap_or_default(), start, end))
        .collect();
    let highest = lines.iter().flatten().flatten().map(|(_, value)| *value).fold(0.0, f64::max);

    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (480, 200)).into_drawing_area();
        let mut builder = ChartBuilder::on(&area);
        builder.margin(10).margin_right(24).x_label_area_size(22).y_label_area_size(76);

        // The axis is in minutes, so that its labels fall on whole minutes.
        let minute = |seconds: i64| seconds as f64 / 60.0;
        let mut chart = builder
            .build_cartesian_2d(
                minute(start)..minute(end),
                0.0..if highest > 0.0 { highest * 1.1 } else { 1.0 },
            )
            .ok()?;

        let clock = |minutes: &f64| {
            timestamp(from_seconds((minutes * 60.0) as i64))
                .get(11..16)
                .unwrap_or_default()
                .to_owned()
        };
        let mut mesh = chart.configure_mesh();
        mesh.disable_x_mesh()
            .max_light_lines(0)
            .x_labels(6)
            .y_labels(5)
            .label_style(("sans-serif", 15));
        mesh.x_label_formatter(&clock).y_label_formatter(&plot.label).draw().ok()?;

        for (lines, color) in lines.iter().zip(COLORS.iter().cycle()) {
            for line in lines {
                let points = line.iter().map(|(time, value)| (minute(*time), *value));
                // A segment with a single point would be invisible without a dot.
                let dot = if line.len() == 1 { 2 } else { 0 };
                chart
                    .draw_series(
                        LineSeries::new(points, color.filled().stroke_width(2)).point_size(dot),
                    )
                    .ok()?;
            }
        }
    }
    Some(svg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_periods_keep_peaks_and_gaps() {
        let sample = |number: i64| Sample {
            time: 10 * number,
            requests: f64::from(number == 77),
            ..Sample::default()
        };
        let samples: Vec<_> = (0..1000).chain(1500..2160).map(sample).collect();
        let found = lines(&PLOTS[0], &samples, 0, 21_600);
        assert_eq!(found.len(), 2);
        assert!(
            found.concat().len() <= MAX_POINTS as usize
                && found[0].iter().any(|(_, value)| *value == 1.0)
        );
    }
}
