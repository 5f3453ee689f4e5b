//! Tables, which are printed in parts so that a long listing needs little memory and starts at once.

use super::{line, printable};

/// A table whose columns are as wide as the widest cell so far.
pub(crate) struct Table<'a> {
    /// `None` once it is printed.
    head: Option<&'a [&'a str]>,
    widths: Vec<usize>,
}

impl<'a> Table<'a> {
    pub(crate) fn new(head: &'a [&'a str]) -> Self {
        Self { head: Some(head), widths: head.iter().map(|name| name.len()).collect() }
    }

    /// Prints further rows. The heading comes before the first.
    pub(crate) fn print(&mut self, rows: &[Vec<String>]) {
        if !rows.is_empty() {
            for text in &self.lines(rows) {
                line(text);
            }
        }
    }

    pub(super) fn lines(&mut self, rows: &[Vec<String>]) -> Vec<String> {
        let head = self.head.take().map(|head| head.iter().map(|name| (*name).to_owned()).collect());
        let rows = rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect());
        let rows: Vec<Vec<String>> = head.into_iter().chain(rows).collect();
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let render = |row: &Vec<String>| {
            let padded: Vec<String> =
                row.iter().zip(&self.widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
            padded.join("  ").trim_end().to_owned()
        };
        rows.iter().map(render).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_parts_keep_the_columns_and_have_no_heading() {
        let mut table = Table::new(&["A", "B"]);
        let mut part = |cell: &str| table.lines(&[vec![cell.into(), "x".into()]]);
        assert_eq!(part("one"), ["A    B", "one  x"]);
        assert_eq!([part("2"), part("three")], [["2    x"], ["three  x"]]);
    }
}
