//! The measurements of the program `standbys`.

pub mod limits;
pub mod replicas;
pub mod witness;

use std::time::Duration;

use crate::compare::table::Table;
use crate::stats::Spread;

/// How often and how long to measure.
#[derive(Clone, Copy, Debug)]
pub struct Rounds {
    /// The number of rounds.
    pub count: u64,
    /// The duration of one measurement of a cluster.
    pub during: Duration,
}

impl Rounds {
    /// The side to measure in each turn: 0 1, 1 0, 0 1 and so on. Steady drift then favors neither.
    fn sides(self) -> impl Iterator<Item = usize> {
        (0..self.count).flat_map(|round| if round % 2 == 0 { [0, 1] } else { [1, 0] })
    }
}

/// The values of all rounds, without a feature (side 0) and with it (side 1).
pub struct Comparison {
    sides: [&'static str; 2],
    rows: Vec<(String, [Vec<f64>; 2])>,
}

impl Comparison {
    fn new(sides: [&'static str; 2]) -> Self {
        Self { sides, rows: Vec::new() }
    }

    fn add(&mut self, side: usize, name: &str, value: f64) {
        let at = self.rows.iter().position(|(known, _)| known == name).unwrap_or_else(|| {
            self.rows.push((name.to_owned(), Default::default()));
            self.rows.len() - 1
        });
        self.rows[at].1[side].push(value);
    }

    /// The medians, and their ratio with its range.
    pub fn table(&self) -> Table {
        let mut table = Table::new(&["measurement", self.sides[0], self.sides[1], "ratio"]);
        let median = |values: &[f64]| match Spread::of(values) {
            Some(Spread { median, .. }) => format!("{median:.*}", if median < 100.0 { 2 } else { 0 }),
            None => "-".to_owned(),
        };
        for (name, [without, with]) in &self.rows {
            let ratio = Spread::of_ratio(with, without).map_or("-".to_owned(), |ratio| ratio.to_string());
            table.rows.push(vec![name.clone(), median(without), median(with), ratio]);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_alternate_and_are_compared() {
        let mut comparison = Comparison::new(["without", "with"]);
        let sides = Rounds { count: 2, during: Duration::ZERO }.sides();
        for (side, value) in sides.zip([100.0, 200.0, 900.0, 300.0]) {
            comparison.add(side, "both", value);
        }
        comparison.add(1, "one", 1.5);
        let expected = [["both", "200", "550", "2.75 (2.00 to 3.00)"], ["one", "-", "1.50", "-"]];
        assert_eq!(comparison.table().rows, expected);
    }
}
