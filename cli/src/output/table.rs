//! Borderless tables. `comfy-table` aligns the columns by display width.

use berth_spec::{escape, truncate};
use comfy_table::{CellAlignment, ContentLineStyle, TableStyle};

use crate::output::stdout_has_colors;

/// Separates the cells in `comfy-table`'s output. An escaped cell cannot contain it.
const SEPARATOR: char = '\t';
/// Maximum cell width. `comfy-table` would wrap anything wider.
const CELL_COLUMNS_MAX: usize = u16::MAX as usize;

/// Maps a cell's text to an ANSI color sequence, or to an empty string for no color.
type Color = fn(&str) -> &'static str;

/// A table with a header row. Cells are escaped, so that untrusted text cannot control the terminal.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    right: Vec<usize>,
    /// The colored column and its color function.
    colored: Option<(usize, Color)>,
}

impl Table {
    pub(crate) fn new<'a>(header: impl IntoIterator<Item = &'a str>) -> Table {
        Table {
            rows: vec![header.into_iter().map(str::to_owned).collect()],
            right: Vec::new(),
            colored: None,
        }
    }

    pub(crate) fn without_header() -> Table {
        Table { rows: Vec::new(), right: Vec::new(), colored: None }
    }

    /// Right-aligns these 0-based columns.
    #[must_use]
    pub(crate) fn right(mut self, columns: impl IntoIterator<Item = usize>) -> Table {
        self.right = columns.into_iter().collect();
        self
    }

    /// Colors this column if stdout supports it.
    #[must_use]
    pub(crate) fn colored(mut self, column: usize, color: Color) -> Table {
        self.colored = stdout_has_colors().then_some((column, color));
        self
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(
            cells.into_iter().map(|cell| truncate(&escape(&cell), CELL_COLUMNS_MAX).to_owned()).collect(),
        );
    }

    /// Renders the table with one line per row, without trailing spaces. Lines are never wrapped.
    pub(crate) fn render(&self) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(TableStyle::new().content_lines(ContentLineStyle::none().junction(SEPARATOR)));
        table.add_rows(&self.rows);
        for (index, column) in table.column_iter_mut().enumerate() {
            column.set_padding((0, 0));
            if self.right.contains(&index) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        // `comfy-table` gives even an empty column a width of one.
        let is_empty: Vec<bool> = (0..table.column_count())
            .map(|index| self.rows.iter().all(|row| row[index].is_empty()))
            .collect();

        let mut text = String::new();
        for line in table.lines() {
            let cells = line.split(SEPARATOR).enumerate();
            let cells: Vec<_> = cells
                .map(|(index, cell)| if is_empty[index] { String::new() } else { self.colorize(index, cell) })
                .collect();
            text.push_str(cells.join("  ").trim_end());
            text.push('\n');
        }
        text
    }

    /// Adds the column's color to a padded cell.
    fn colorize(&self, column: usize, cell: &str) -> String {
        let Some((colored_column, color_of)) = self.colored else { return cell.to_owned() };
        if column != colored_column {
            return cell.to_owned();
        }

        let word = cell.trim();
        match color_of(word) {
            "" => cell.to_owned(),
            color => cell.replacen(word, &format!("{color}{word}\x1b[0m"), 1),
        }
    }
}

/// Renders names and values in two columns, omitting empty values. The names must be ASCII.
pub(crate) fn key_values<'a>(key_values: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let rows: Vec<_> = key_values.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    rows.iter().map(|(name, value)| format!("{name:width$}  {}\n", escape(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_columns_and_escapes_control_characters() {
        let mut table = Table::new(["NAME", "N", "WHY"]).right([1]);
        table.row(["ä".into(), "7".into(), "x\x1b[2Jy".into()]);
        table.row(["longer".into(), "1234".into(), String::new()]);
        insta::assert_snapshot!(table.render(), @r"
        NAME       N  WHY
        ä          7  x\x1b[2Jy
        longer  1234
        ");
    }

    #[test]
    fn wide_and_combining_characters_are_aligned_by_display_width() {
        let mut table = Table::new(["NAME", "RIGHT", "END"]).right([1]);
        for text in ["日本語", "🚀", "e\u{301}", "👍🏽"] {
            table.row([text.into(), text.into(), "|".into()]);
        }
        let expected = [
            "NAME     RIGHT  END",
            "日本語  日本語  |",
            "🚀          🚀  |",
            "e\u{301}            e\u{301}  |",
            "👍🏽          👍🏽  |",
        ];
        assert_eq!(table.render().lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn colors_and_empty_columns_take_no_width() {
        let mut table = Table::new(["", "STATE", "N"]);
        table.colored = Some((1, |word| if word == "ok" { "\x1b[32m" } else { "" }));
        table.row([String::new(), "ok".into(), "1".into()]);
        assert_eq!(table.render(), "  STATE  N\n  \x1b[32mok\x1b[0m     1\n");
    }

    #[test]
    fn long_cells_are_not_wrapped() {
        let mut table = Table::without_header();
        assert_eq!(table.render(), "");
        table.row(["a".into(), "word ".repeat(20_000), "z".into()]);
        assert_eq!(table.render().lines().count(), 1);
    }
}
