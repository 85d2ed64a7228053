//! Formats the benchmark results. The Markdown table in `docs/performance.md` shows the median and the range
//! of the main figures. The JSON file keeps every round of every figure, so that the table can be regenerated
//! after a run that measures only some rows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One measured figure, which becomes one line of the table.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Line {
    /// The label in the table's first column.
    pub(super) what: String,
    /// The version of the library that was measured.
    version: String,
    /// The unit to print after each value, including its leading space. Empty for a ratio or a count.
    unit: String,
    /// The value measured in each round.
    rounds: Vec<f64>,
}

/// The lines that each benchmark row produced, keyed by the row's name.
pub(crate) type Results = BTreeMap<String, Vec<Line>>;

impl Line {
    pub(crate) fn new(what: impl Into<String>, unit: &str, rounds: Vec<f64>) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { what: what.into(), version, unit: unit.to_owned(), rounds }
    }

    /// Formats the given percentile of the rounds, with about three significant digits and the unit.
    fn format_percentile(&self, percent: f64) -> String {
        let number = percentile(&self.rounds, percent);
        let decimals = if number >= 100.0 { 0 } else { 1 + usize::from(number < 10.0) };
        format!("{number:.decimals$}{}", self.unit)
    }
}

/// Returns the given percentile of `numbers` by the nearest-rank method, or NaN if `numbers` is empty.
pub(crate) fn percentile(numbers: &[f64], percent: f64) -> f64 {
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len() as f64 * percent / 100.0).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

/// Returns a Markdown table of the rows in `names`, in that order. Rows without results are skipped.
pub(crate) fn table<'a>(results: &Results, names: impl IntoIterator<Item = &'a str>) -> String {
    let mut text = String::from("| Measurement | Median | Range | Row | Version |\n|---|---|---|---|---|\n");
    for name in names {
        for line in results.get(name).into_iter().flatten() {
            let [least, median, most] = [0.0, 50.0, 100.0].map(|percent| line.format_percentile(percent));
            let range = if line.rounds.len() > 1 { format!("{least} to {most}") } else { String::new() };
            text += &format!("| {} | {median} | {range} | `{name}` | {} |\n", line.what, line.version);
        }
    }
    text
}

/// Returns the results as JSON, with each figure on its own line.
pub(crate) fn json(results: &Results) -> String {
    let line = |line: &Line| serde_json::to_string(line).expect("a line can be serialized");
    let row = |(name, lines): (&String, &Vec<Line>)| {
        let lines: Vec<String> = lines.iter().map(line).collect();
        format!("{name:?}: [\n{}\n]", lines.join(",\n"))
    };
    let rows: Vec<String> = results.iter().map(row).collect();
    format!("{{\n{}\n}}\n", rows.join(",\n"))
}

/// Returns `page` with `text` in place of everything between the `BEGIN` and `END` markers, or `None` if a
/// marker is missing.
pub(crate) fn replace_table(page: &str, text: &str) -> Option<String> {
    let (head, rest) = page.split_once(BEGIN)?;
    let (_, tail) = rest.split_once(END)?;
    Some(format!("{head}{BEGIN}\n\n{text}\n{END}{tail}"))
}

const BEGIN: &str = "<!-- measured: begin -->";
const END: &str = "<!-- measured: end -->";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_returns_the_value_at_the_nearest_rank() {
        let numbers: Vec<f64> = (1..=100).rev().map(f64::from).collect();
        for (percent, number) in [(0.0, 1.0), (50.0, 50.0), (99.0, 99.0), (99.9, 100.0)] {
            assert_eq!(percentile(&numbers, percent), number);
        }
        assert!(percentile(&[], 50.0).is_nan());
    }

    /// Also checks that the results survive a round trip through JSON, and that rows keep the requested
    /// order.
    #[test]
    fn results_table_replaces_the_text_between_the_page_markers() {
        let results: Results = [
            ("a".to_owned(), vec![Line::new("bytes", " B", vec![1234.5])]),
            ("b".to_owned(), vec![Line::new("a ratio", "", vec![1.0, 12.34, 0.456])]),
        ]
        .into();
        assert_eq!(serde_json::from_str::<Results>(&json(&results)).unwrap(), results);

        let text = table(&results, ["b", "not measured", "a"]);
        let rows = "| a ratio | 1.00 | 0.46 to 12.3 | `b` | V |\n| bytes | 1234 B |  | `a` | V |\n";
        let rows = rows.replace('V', env!("CARGO_PKG_VERSION"));
        assert!(text.ends_with(&format!("---|\n{rows}")), "{text}");
        let page = replace_table(&format!("before\n{BEGIN}\nold\n{END}\nafter\n"), &text).unwrap();
        assert_eq!(page, format!("before\n{BEGIN}\n\n{text}\n{END}\nafter\n"));
        assert_eq!(replace_table(&page, &text), Some(page));
        assert_eq!(replace_table(&format!("{END} {BEGIN}"), "new"), None);
    }
}
