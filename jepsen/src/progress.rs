//! Prints a line every few seconds during a run, with the completed operations and the active
//! faults.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::history::{Recorder, RunProgress};

/// Interval between two lines.
const EVERY: Duration = Duration::from_secs(5);

/// Prints progress to standard error until the returned set is dropped.
pub fn report(recorder: &Recorder) -> JoinSet<()> {
    let mut reporting = JoinSet::new();
    let recorder = recorder.clone();
    reporting.spawn(async move {
        let mut before = (recorder.elapsed(), recorder.progress());
        loop {
            sleep(EVERY).await;
            let now = (recorder.elapsed(), recorder.progress());
            eprintln!("jepsen: {}", line(&before, &now));
            before = now;
        }
    });
    reporting
}

fn line(
    (before, then): &(Duration, RunProgress),
    (now, progress): &(Duration, RunProgress),
) -> String {
    let rate = (progress.done - then.done) as f64 / (*now - *before).as_secs_f64().max(0.001);
    let active_faults = if progress.active_faults.is_empty() {
        "none".to_owned()
    } else {
        progress.active_faults.join(", ")
    };
    format!(
        "{:5.1} s  {rate:.0} operations/s, {} done, {} rejected, {} unknown; active faults: \
         {active_faults}",
        now.as_secs_f64(),
        progress.done,
        progress.rejected,
        progress.unknown
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_shows_the_current_rate() {
        let at = |seconds, done| {
            (Duration::from_secs(seconds), RunProgress { done, ..RunProgress::default() })
        };
        let text = line(&at(5, 100), &at(10, 600));
        assert!(
            text.contains("10.0 s  100 operations/s, 600 done")
                && text.ends_with("active faults: none"),
            "{text}"
        );
        let mut now = at(10, 600);
        now.1.active_faults = vec!["kill n1".to_owned(), "pause n2".to_owned()];
        assert!(line(&at(5, 100), &now).ends_with("active faults: kill n1, pause n2"));
    }
}
