//! Aligned columns without borders or trailing spaces.

use comfy_table::{ColumnConstraint, ContentArrangement, Width, presets};

/// The number of spaces between two columns.
const GAP: u16 = 2;

/// A table with one row per item, built column by column.
pub(super) struct Table<'a, T> {
    items: &'a [T],
    /// The headings, followed by the cells of each item.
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

    pub(super) fn lines(&self) -> Vec<String> {
        Columns::default().lines(&self.rows)
    }
}

/// The column widths of streamed output. They only grow, so that later lines align with earlier ones where possible.
#[derive(Debug, Default)]
pub(super) struct Columns {
    widths: Vec<u16>,
}

impl Columns {
    /// Formats rows as aligned lines.
    pub(super) fn lines(&mut self, rows: &[impl AsRef<[String]>]) -> Vec<String> {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        table.set_content_arrangement(ContentArrangement::Disabled);
        for row in rows {
            table.add_row(row.as_ref().iter().map(|cell| escape_control(cell)));
        }
        let content_widths = table.column_max_content_widths();
        self.widths.resize(self.widths.len().max(content_widths.len()), 0);
        for ((column, width), content_width) in table.column_iter_mut().zip(&mut self.widths).zip(content_widths) {
            *width = content_width.max(*width);
            column.set_padding((0, GAP));
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(width.saturating_add(GAP))));
        }
        table.lines().map(|line| line.trim_end().to_owned()).collect()
    }
}

/// Returns `text`, or `-` if it is empty.
pub(super) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.into()
}

/// Escapes control characters, so that a cell can't break the line or control the terminal.
fn escape_control(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() {
            output.extend(c.escape_default());
        } else {
            output.push(c);
        }
    }
    output
}

#[cfg(test)]
mod tests {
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
        let mut columns = Columns::default();
        assert_eq!(columns.lines(&[row(&["+", "long-name", "UP"])]), ["+  long-name  UP"]);
        assert_eq!(columns.lines(&[row(&["-", "x", "UP"])]), ["-  x          UP"]);
    }
}
