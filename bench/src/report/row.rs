//! Builds text tables. One call gives a column's heading, width and value.

use std::fmt::Display;

/// One row of a table, and the line of headings that belongs above it.
#[derive(Default)]
pub(crate) struct Row {
    headings: Vec<String>,
    cells: Vec<String>,
}

impl Row {
    /// Adds a right-aligned column.
    pub(crate) fn cell(mut self, heading: &str, width: usize, value: impl Display) -> Self {
        self.headings.push(format!("{heading:>width$}"));
        self.cells.push(format!("{value:>width$}"));
        self
    }

    /// Adds a left-aligned column.
    pub(crate) fn name(self, heading: &str, width: usize, name: &str) -> Self {
        self.cell(&format!("{heading:width$}"), 0, format!("{name:width$}"))
    }

    pub(crate) fn number(self, heading: &str, width: usize, decimals: usize, value: f64) -> Self {
        self.cell(heading, width, format!("{value:.decimals$}"))
    }

    /// Formats the row, with the line of headings above it if `is_first`.
    pub(crate) fn render(&self, is_first: bool) -> String {
        match is_first {
            true => format!("{}\n{}", self.headings.join(" "), self.cells.join(" ")),
            false => self.cells.join(" "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_line_up_with_their_cells() {
        let row = Row::default().name("who", 5, "a").number("s", 5, 1, 2.04);
        assert_eq!(row.render(true), "who       s\na       2.0");
        assert_eq!(row.render(false), "a       2.0");
    }
}
