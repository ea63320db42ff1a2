//! The results of runs, as a table, JSON, CSV and charts.

mod chart;
mod finding;
mod json;
mod table;

pub use chart::{Chart, Series};
pub use finding::{Finding, Findings, Limit, Row};
pub use json::{csv, json};
pub use table::table;
