//! Renders plain-text tables with aligned columns, and formats cell values.

use std::time::{Duration, SystemTime};

use roster_api::time::{duration_from_proto, format_duration};
use unicode_width::UnicodeWidthStr as _;

/// The number of spaces between two columns.
const COLUMN_GAP: usize = 2;
/// The maximum width of a column. A wider cell overflows its column and shifts the rest of its own row, so that one
/// long value doesn't add padding to every row.
const ALIGNED_WIDTH_MAX: usize = 128;

/// A table with one row per item, built column by column.
pub struct Table<'a, T> {
    items: &'a [T],
    /// The header row, followed by one row per item.
    rows: Vec<Vec<String>>,
}

impl<'a, T> Table<'a, T> {
    pub(super) fn new(items: &'a [T]) -> Self {
        let rows = vec![Vec::new(); items.len() + 1];
        Self { items, rows }
    }

    pub(super) fn column<C: ToString>(self, heading: &str, cell: impl Fn(&'a T) -> C) -> Self {
        self.column_if(true, heading, cell)
    }

    pub(super) fn column_if<C: ToString>(mut self, visible: bool, heading: &str, cell: impl Fn(&'a T) -> C) -> Self {
        if visible {
            self.rows[0].push(heading.into());
            for (row, item) in self.rows[1..].iter_mut().zip(self.items) {
                row.push(cell(item).to_string());
            }
        }
        self
    }

    pub fn lines(&self) -> Vec<String> {
        ColumnAligner::default().lines(&self.rows)
    }
}

/// Aligns the columns of streamed output. Column widths never shrink, so that later lines align with earlier ones where
/// possible.
#[derive(Debug, Default)]
pub struct ColumnAligner {
    widths: Vec<usize>,
}

impl ColumnAligner {
    pub fn lines(&mut self, rows: &[impl AsRef<[String]>]) -> Vec<String> {
        for row in rows.iter().map(AsRef::as_ref) {
            self.widths.resize(self.widths.len().max(row.len()), 0);
            for (cell, width) in row.iter().zip(&mut self.widths) {
                let cell_width = escape_control_chars(cell).width();
                if cell_width <= ALIGNED_WIDTH_MAX {
                    *width = cell_width.max(*width).max(1);
                }
            }
        }
        rows.iter().map(|row| self.line(row.as_ref())).collect()
    }

    fn line(&self, row: &[String]) -> String {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&self.widths) {
            let cell = escape_control_chars(cell);
            line.push_str(&cell);
            line.push_str(&" ".repeat(width.saturating_sub(cell.width()) + COLUMN_GAP));
        }
        line.trim_end().to_owned()
    }
}

pub(super) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.into()
}

/// Formats an age like [`format_duration`], truncated to whole seconds. Sub-second ages keep their milliseconds.
pub(super) fn format_age(duration: Duration) -> String {
    if duration.as_secs() == 0 {
        format_duration(duration)
    } else {
        format_duration(Duration::from_secs(duration.as_secs()))
    }
}

pub(super) fn duration_or_dash(duration: Option<prost_types::Duration>) -> String {
    duration
        .and_then(duration_from_proto)
        .map_or_else(|| "-".into(), format_duration)
}

/// Formats the time since a wall-clock timestamp, or returns `-` if there is none. A timestamp in the future (clock
/// skew) has an age of zero.
pub(super) fn age_or_dash(timestamp: Option<prost_types::Timestamp>, now: SystemTime) -> String {
    match timestamp.map(SystemTime::try_from) {
        Some(Ok(time)) => format_age(now.duration_since(time).unwrap_or_default()),
        _ => "-".into(),
    }
}

/// Returns true for control characters, including Unicode line separators and bidirectional formatting characters.
pub(super) fn is_control_char(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, so that a cell can't inject newlines or terminal escape sequences.
pub(super) fn escape_control_chars(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control_char(c) {
            output.extend(c.escape_default());
        } else {
            output.push(c);
        }
    }
    output
}

#[cfg(test)]
mod tests {
    use roster_api::time::duration_to_json;

    use super::*;

    fn row(cells: &[&str]) -> Vec<String> {
        cells.iter().map(|&cell| cell.to_owned()).collect()
    }

    #[test]
    fn columns_align_and_lines_have_no_trailing_spaces() {
        let table = Table::new(&[("web", "10.0.0.7:8080", "zürich"), ("long-service", "1", "")])
            .column("SERVICE", |item| item.0)
            .column("ID", |item| item.1)
            .column("ZONE", |item| item.2);
        assert_eq!(
            table.lines(),
            [
                "SERVICE       ID             ZONE",
                "web           10.0.0.7:8080  zürich",
                "long-service  1",
            ]
        );
    }

    #[test]
    fn wide_characters_align() {
        let table = Table::new(&[("東京", 1), ("zone", 2)])
            .column("ZONE", |item| item.0)
            .column("ID", |item| item.1);
        assert_eq!(table.lines(), ["ZONE  ID", "東京  1", "zone  2"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        let table = Table::new(&["a\nb\x1b[31m"]).column("TEXT", |text| text);
        assert_eq!(table.lines(), ["TEXT", "a\\nb\\u{1b}[31m"]);
    }

    #[test]
    fn empty_table_shows_headings() {
        let table = Table::<u8>::new(&[]).column("A", |n| n).column("B", |n| n);
        assert_eq!(table.lines(), ["A  B"]);
    }

    #[test]
    fn later_lines_align_with_earlier_ones() {
        let mut columns = ColumnAligner::default();
        assert_eq!(columns.lines(&[row(&["+", "long-name", "UP"])]), ["+  long-name  UP"]);
        assert_eq!(columns.lines(&[row(&["-", "x", "UP"])]), ["-  x          UP"]);
    }

    #[test]
    fn durations_use_compact_format() {
        for (ms, text) in [
            (0, "0ms"),
            (250, "250ms"),
            (1_000, "1s"),
            (1_500, "1.5s"),
            (15_000, "15s"),
            (59_999, "59.999s"),
            (60_000, "1m"),
            (90_000, "1m30s"),
            (3_600_000, "1h"),
            (7_500_000, "2h5m"),
            (86_400_000, "1d"),
            (273_600_000, "3d4h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }
        assert_eq!(format_age(Duration::from_millis(2_345)), "2s");
        assert_eq!(duration_to_json(Duration::from_millis(1_500)), "1.5s");
        assert_eq!(duration_to_json(Duration::from_secs(10)), "10s");
    }

    #[test]
    fn future_timestamp_has_zero_age() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
        let timestamp = |seconds| prost_types::Timestamp { seconds, nanos: 0 };
        assert_eq!(age_or_dash(Some(timestamp(40)), now), "1m");
        assert_eq!(age_or_dash(Some(timestamp(400)), now), "0ms");
        assert_eq!(age_or_dash(None, now), "-");
    }

    #[test]
    fn long_cell_does_not_widen_other_rows() {
        let long = "x".repeat(70_000);
        let lines = ColumnAligner::default().lines(&[row(&[&long, "1"]), row(&["a", "2"])]);
        assert_eq!(lines, [format!("{long}  1"), "a  2".into()]);
    }

    #[test]
    fn bidirectional_controls_are_escaped() {
        assert_eq!(escape_control_chars("a\u{202e}b\u{2066}"), r"a\u{202e}b\u{2066}");
    }
}
