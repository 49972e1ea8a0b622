//! Measurements of a whole cluster, as opposed to a single workload.

use super::clusters::Server;

/// The name and the unit of a number, as tables show them.
pub type Metric = (&'static str, &'static str);

/// The measured numbers, each with all its values.
pub type Metrics = Vec<(Metric, Vec<f64>)>;

/// Prints the values of a metric and adds them to `metrics`.
pub(super) fn record_metric(
    server: &Server,
    metric: Metric,
    values: Vec<f64>,
    metrics: &mut Metrics,
) {
    eprintln!("compare: {}: {}: {values:.3?} {}", server.name, metric.0, metric.1);
    match metrics.iter_mut().find(|(known, _)| *known == metric) {
        Some((_, earlier)) => earlier.extend(values),
        None => metrics.push((metric, values)),
    }
}
