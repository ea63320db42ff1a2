//! Writes a generated past into the store file of a real node, and reads the rows of such a file.
//! `barrel_p2p_bench_past` calls it for the benchmark and the suites.

#![forbid(unsafe_code)]

use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::process::ExitCode;

use barrel_node::Topic;
use barrel_sim::past::{Past, Rows};
use bytes::{Buf, BufMut, Bytes};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};

const USAGE: &str = "\
usage: barrel_past write STORE MAP PAIRS WRITERS STARTS   add a map with the content of PAIRS
       barrel_past read STORE MAP PAIRS                   copy the rows of a map to PAIRS
The file PAIRS has keys and values in turn, each after its length as four bytes in big endian.";

type Outcome<T> = Result<T, Box<dyn Error>>;
type Table<'a> = TableDefinition<'a, &'static [u8], &'static [u8]>;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match execute(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "barrel_past: {error}\n{USAGE}");
            ExitCode::FAILURE
        }
    }
}

fn execute(args: &[&str]) -> Outcome<()> {
    match *args {
        ["write", store, map, pairs, writers, starts] => {
            let past = Past {
                writers: writers.parse()?,
                starts: starts.parse()?,
                seed: 1,
            };
            let content = decode_pairs(fs::read(pairs)?.into())?;
            write_rows(store, map, &past.rows(&content))
        }
        ["read", store, map, pairs] => Ok(fs::write(pairs, read_rows(store, map)?)?),
        _ => Err("unknown arguments".into()),
    }
}

fn table_name(map: &str) -> String {
    format!("map {:016x}", Topic::of_map(map.as_bytes()).0)
}

fn write_rows(store: &str, map: &str, rows: &Rows) -> Outcome<()> {
    let database = Database::create(store)?;
    let writing = database.begin_write()?;
    let mut table = writing.open_table(Table::new(&table_name(map)))?;
    for (key, value) in rows {
        table.insert(key.as_ref(), value.as_ref())?;
    }
    drop(table);
    Ok(writing.commit()?)
}

fn read_rows(store: &str, map: &str) -> Outcome<Vec<u8>> {
    let database = Database::open(store)?;
    let reading = database.begin_read()?;
    let mut out = Vec::new();
    let table = match reading.open_table(Table::new(&table_name(map))) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(out),
        table => table?,
    };
    for row in table.iter()? {
        let (key, value) = row?;
        for field in [key.value(), value.value()] {
            out.put_u32(field.len().try_into()?);
            out.put_slice(field);
        }
    }
    Ok(out)
}

fn decode_pairs(mut bytes: Bytes) -> Outcome<Rows> {
    let mut pairs = Rows::new();
    while !bytes.is_empty() {
        pairs.insert(split_field(&mut bytes)?, split_field(&mut bytes)?);
    }
    Ok(pairs)
}

fn split_field(bytes: &mut Bytes) -> Outcome<Bytes> {
    let length = bytes.try_get_u32()? as usize;
    if length > bytes.len() {
        return Err("PAIRS ends within a key or a value".into());
    }
    Ok(bytes.split_to(length))
}
