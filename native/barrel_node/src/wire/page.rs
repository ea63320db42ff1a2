// SPDX-License-Identifier: Apache-2.0

//! The questions and pages with which replicas of a map compare their logs.
//!
//! ```text
//! name       origin 16 bytes, inc varint
//! questions  count varint, then each: first name, last name, count of logs varint
//! page       epoch varint, unsure ms varint, parts: count varint, then each its last name and
//!              0, hash u64
//!              or 1, rows: count varint, then each name, base varint, collected varint,
//!                    summaries as in wire/sync.rs
//! ```

use barrel_ormap::delta::MAX_SEQ;
use barrel_ormap::map::{LogName, MAX_PAGE_ITEMS, MAX_QUESTIONS, Page, Part, Question, Row, Span};

use super::id;
use super::reader::{Malformed, Read, Reader};
use super::sync::{read_summary, write_summary};
use super::writer::Writer;

pub(super) fn write_questions(out: &mut Writer, questions: &[Question]) {
    out.list(questions, |out, question| {
        write_name(out, question.span.first());
        write_name(out, question.span.last());
        out.varint(question.count);
    });
}

/// Requires ascending spans that do not overlap, so that an answer reads no log twice.
pub(super) fn read_questions(from: &mut Reader) -> Read<Vec<Question>> {
    let questions = from.list(MAX_QUESTIONS, |from| {
        Ok(Question {
            span: Span::new(read_name(from)?, read_name(from)?).ok_or(Malformed)?,
            count: from.varint()?,
        })
    })?;
    if questions.is_sorted_by(|a, b| a.span.last() < b.span.first()) {
        Ok(questions)
    } else {
        Err(Malformed)
    }
}

pub(super) fn write_page(out: &mut Writer, page: &Page) {
    out.varint(page.epoch).varint(page.unsure_ms);
    out.list(&page.parts, |out, (last, part)| {
        write_name(out, *last);
        match part {
            Part::Hash(hash) => out.u8(0).u64(*hash),
            Part::Logs { rows, summaries } => out
                .u8(1)
                .list(rows, write_row)
                .list(summaries, write_summary),
        };
    });
}

pub(super) fn read_page(from: &mut Reader) -> Read<Page> {
    Ok(Page {
        epoch: from.varint()?,
        unsure_ms: from.varint()?,
        parts: from.list(MAX_PAGE_ITEMS, |from| {
            Ok((read_name(from)?, read_part(from)?))
        })?,
    })
}

fn read_part(from: &mut Reader) -> Read<Part> {
    match from.u8()? {
        0 => Ok(Part::Hash(from.u64()?)),
        1 => Ok(Part::Logs {
            rows: from.list(MAX_PAGE_ITEMS, read_row)?,
            summaries: from.list(MAX_PAGE_ITEMS, read_summary)?,
        }),
        _ => Err(Malformed),
    }
}

fn write_row(out: &mut Writer, row: &Row) {
    write_name(out, row.name);
    out.varint(row.base).varint(row.collected);
}

fn read_row(from: &mut Reader) -> Read<Row> {
    let (name, base, collected) = (read_name(from)?, from.varint()?, from.varint()?);
    if base > MAX_SEQ || collected > base {
        return Err(Malformed);
    }
    Ok(Row {
        name,
        base,
        collected,
    })
}

fn write_name(out: &mut Writer, name: LogName) {
    out.raw(&name.origin.0).varint(name.inc);
}

fn read_name(from: &mut Reader) -> Read<LogName> {
    Ok(LogName::new(id(from)?, from.varint()?))
}
