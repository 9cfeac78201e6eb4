//! Prints results as text or JSON.

use crate::stale;
use clap::ValueEnum;
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, LineStyle, Table};
use serde::Serialize;
use std::io::{ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use xsan_api::ApiError;
pub use xsan_api::values::duration;

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "clap would list the values at length in the help of every command")]
pub enum Output {
    Text,
    Json,
}

/// A line of a command's result.
#[macro_export]
macro_rules! line {
    () => { $crate::output::put("") };
    ($($part:tt)*) => { $crate::output::put(&format!($($part)*)) };
}
pub use crate::line;

/// A line of a server about itself.
#[macro_export]
macro_rules! announce {
    ($($part:tt)*) => { $crate::output::announce_line(&format!($($part)*)) };
}
pub use crate::announce;

/// Writes one line of a command's result.
pub fn put(text: &str) {
    write(format!("{text}\n").as_bytes());
}

static IS_UNREAD: AtomicBool = AtomicBool::new(false);

/// Whether the reader of the result has gone away, as in `xsan status | head`. A command that only watches then ends.
pub fn is_unread() -> bool {
    IS_UNREAD.load(Ordering::Relaxed)
}

/// Writes a command's result. Without a reader the command continues, so that its exit code stays true.
pub fn write(bytes: &[u8]) {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => IS_UNREAD.store(true, Ordering::Relaxed),
        Err(error) => {
            remark(&format!("xsan: cannot write the result: {error}"));
            std::process::exit(1);
        }
    }
}

/// Writes one line of a server, which keeps running if nobody reads it.
pub fn announce_line(text: &str) {
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

/// A line on stderr, beside the result.
pub fn remark(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// A [`remark`] about something that succeeds, but may not be what the user wants.
#[macro_export]
macro_rules! warning {
    ($($part:tt)*) => { $crate::output::remark(&format!("warning: {}", format_args!($($part)*))) };
}
pub use crate::warning;

/// Prints an error on stderr.
pub fn error(output: Output, error: &ApiError) {
    match output {
        Output::Json => remark(&serde_json::to_string(error).unwrap_or_default()),
        Output::Text => {
            remark(&format!("xsan: {}", error.message));
            if let Some(next) = &error.next_step {
                remark(&format!("      {next}"));
            }
        }
    }
}

/// Prints a result: `value` as one JSON document, or whatever `text` prints.
pub fn show(output: Output, value: &impl Serialize, text: impl FnOnce()) {
    match output {
        Output::Text => text(),
        Output::Json => match serde_json::to_string_pretty(value) {
            Ok(json) => put(&json),
            Err(error) => remark(&format!("xsan: cannot format the result as JSON: {error}")),
        },
    }
    stale::warn();
}

/// Prints a result whose text is one sentence.
pub fn done(output: Output, value: &impl Serialize, sentence: &str) {
    show(output, value, || put(sentence));
}

/// Prints a result whose text is a table, or `if_empty`.
pub fn list<T: Serialize>(output: Output, items: &[T], if_empty: &str, columns: &[Column<T>]) {
    show(output, &items, || if items.is_empty() { put(if_empty) } else { rows(items, columns) });
}

/// A column of a table whose rows are `T`.
pub struct Column<T> {
    heading: &'static str,
    is_number: bool,
    cell: fn(&T) -> String,
}

/// A column that is aligned to the left.
pub const fn text<T>(heading: &'static str, cell: fn(&T) -> String) -> Column<T> {
    Column { heading, is_number: false, cell }
}

/// A column that is aligned to the right.
pub const fn number<T>(heading: &'static str, cell: fn(&T) -> String) -> Column<T> {
    Column { heading, is_number: true, cell }
}

/// Prints a table with one row for each item.
pub fn rows<T>(items: &[T], columns: &[Column<T>]) {
    line!("{}", table_of(items, columns));
}

/// [`rows`] without the columns that are `omitted`, whose cells are wrapped to fit `xsan status`.
pub(crate) fn narrow_rows<T>(items: &[T], columns: &[Column<T>], omitted: &[&str]) {
    let mut table = table_of(items, columns);
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(crate::STATUS_COLUMNS as u16);
    for (printed, column) in table.column_iter_mut().zip(columns) {
        if omitted.contains(&column.heading) {
            printed.set_constraint(ColumnConstraint::Hidden);
        } else if column.is_number {
            printed.set_constraint(ColumnConstraint::ContentWidth);
        }
    }
    line!("{table}");
}

fn table_of<T>(items: &[T], columns: &[Column<T>]) -> Table {
    let header = Vec::from_iter(columns.iter().map(|column| column.heading));
    let numbers = Vec::from_iter((0..columns.len()).filter(|at| columns[*at].is_number));
    let row = |item| columns.iter().map(|column| (column.cell)(item)).collect();
    new_table(&header, &numbers, items.iter().map(row).collect())
}

/// A cell that may have no value.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// A cell with any number of names.
pub fn joined(names: &[String]) -> String {
    or_dash((!names.is_empty()).then(|| names.join(", ")))
}

/// A cell with the word that JSON has for a variant.
pub fn word(variant: &impl Serialize) -> String {
    or_dash(serde_json::json!(variant).as_str())
}

/// A cell with a truth value.
pub fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

/// `numbers` lists the columns that are aligned to the right.
pub fn table(header: &[&str], numbers: &[usize], rows: Vec<Vec<String>>) {
    line!("{}", new_table(header, numbers, rows));
}

fn new_table(header: &[&str], numbers: &[usize], rows: Vec<Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY.row_separator(LineStyle::none())).set_header(header.to_vec());
    table.add_rows(rows);
    for &column in numbers {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}
