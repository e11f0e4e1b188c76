//! Aligned columns.

use berth_spec::escape;

use crate::output::stdout_has_colors;

/// Gives the escape sequence for the colour of a word; an empty text for none.
type Color = fn(&str) -> &'static str;

/// Rows below a header. Cells are escaped, so that names and reasons cannot control the terminal.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    right: Vec<usize>,
    /// The column whose words are coloured, and the colour of each word.
    painted: Option<(usize, Color)>,
}

impl Table {
    pub(crate) fn new<'a>(header: impl IntoIterator<Item = &'a str>) -> Table {
        Table {
            rows: vec![header.into_iter().map(str::to_owned).collect()],
            right: Vec::new(),
            painted: None,
        }
    }

    /// Aligns these columns, counted from 0, to the right.
    #[must_use]
    pub(crate) fn right(mut self, columns: impl IntoIterator<Item = usize>) -> Table {
        self.right = columns.into_iter().collect();
        self
    }

    /// Colours the words of this column, if a person sees them.
    #[must_use]
    pub(crate) fn painted(mut self, column: usize, color: Color) -> Table {
        self.painted = stdout_has_colors().then_some((column, color));
        self
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().map(|cell| escape(&cell)).collect());
    }

    pub(crate) fn render(&self) -> String {
        let columns = self.rows[0].len();
        let width = |cell: &String| cell.chars().count();
        let widths: Vec<usize> = (0..columns)
            .map(|column| self.rows.iter().map(|row| width(&row[column])).max().unwrap_or(0))
            .collect();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (column, cell) in row.iter().enumerate() {
                let space = " ".repeat(widths[column] - width(cell));
                let (before, after) =
                    if self.right.contains(&column) { (&*space, "") } else { ("", &*space) };
                line.push_str(if column == 0 { "" } else { "  " });
                let color = match self.painted {
                    Some((painted, color)) if painted == column => color(cell),
                    _ => "",
                };
                line.push_str(before);
                line.push_str(color);
                line.push_str(cell);
                line.push_str(if color.is_empty() { "" } else { "\x1b[0m" });
                line.push_str(after);
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Names and values in two columns without a header. Leaves out empty values.
pub(crate) fn facts<const N: usize>(facts: [(&str, String); N]) -> String {
    let width =
        facts.iter().filter(|(_, value)| !value.is_empty()).map(|(name, _)| name.len()).max().unwrap_or(0);
    facts
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name:width$}  {}\n", escape(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_and_control_characters_are_written_out() {
        let mut table = Table::new(["NAME", "N", "WHY"]).right([1]);
        table.row(["ä".into(), "7".into(), "x\x1b[2Jy".into()]);
        table.row(["longer".into(), "1234".into(), String::new()]);
        insta::assert_snapshot!(table.render(), @r"
        NAME       N  WHY
        ä          7  x\x1b[2Jy
        longer  1234
        ");
    }
}
