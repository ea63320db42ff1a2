//! Compares the references between the top-level modules with the table in `lib.rs`.

use std::fs;
use std::path::Path;

/// The modules of the table, from the top.
fn layers() -> Vec<&'static str> {
    let table = include_str!("lib.rs").split("```").nth(1).unwrap();
    let rows = table.lines().skip(1);
    rows.filter_map(|row| row.split_whitespace().nth(1))
        .collect()
}

/// The lines that refer to the crate root, but not to one of the `allowed` modules. The module of
/// `source` lies `depth` levels below the root.
fn forbidden_lines<'a>(source: &'a str, depth: usize, allowed: &[&str]) -> Vec<&'a str> {
    let mut root = "super::".repeat(depth);
    let mut is_forbidden = |line: &str| {
        if line.starts_with("mod ") && line.ends_with('{') {
            root = "super::".repeat(depth + 1);
        } else if line == "}" {
            root = "super::".repeat(depth);
        }
        let code = line.replace(&root, "crate::");
        let mut paths = code.split("crate::").skip(1);
        let is_allowed = |path: &str| {
            let module = path
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .next();
            module.is_some_and(|module| allowed.contains(&module))
        };
        !line.trim_start().starts_with("//") && !paths.all(is_allowed)
    };
    source.lines().filter(|line| is_forbidden(line)).collect()
}

/// [`forbidden_lines`] of a file, or of all files below a directory.
fn forbidden_in(path: &Path, depth: usize, allowed: &[&str]) -> Vec<String> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        let visit = |entry: fs::DirEntry| forbidden_in(&entry.path(), depth + 1, allowed);
        return entries.map(Result::unwrap).flat_map(visit).collect();
    }
    let source = fs::read_to_string(path).unwrap();
    let depth = depth - usize::from(path.ends_with("mod.rs"));
    let lines = forbidden_lines(&source, depth, allowed).into_iter();
    lines
        .map(|line| format!("{}: {line}", path.display()))
        .collect()
}

#[test]
fn each_module_uses_only_those_below_it() {
    let (layers, mut upward) = (layers(), Vec::new());
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap();
        match layers.iter().position(|layer| *layer == module) {
            Some(rank) => upward.extend(forbidden_in(&path, 1, &layers[rank..])),
            None => assert!(
                ["lib", "layer_tests"].contains(&module) || module.starts_with('.'),
                "the table lacks {module}"
            ),
        }
    }
    assert!(upward.is_empty(), "{upward:#?}");
}

#[test]
fn an_upward_reference_is_found_in_each_spelling() {
    for (source, found) in [
        ("use crate::link::Link;", 1),
        ("use crate::{link, util};", 1),
        ("    f(crate::util::A, crate::link::B);", 1),
        ("use super::link::Link;", 1),
        ("mod tests {\n    use super::super::link;\n}", 1),
        ("mod tests {\n    use super::*;\n}", 0),
        ("use crate::util::pool;", 0),
        ("/// See [`crate::link`].", 0),
    ] {
        assert_eq!(
            forbidden_lines(source, 1, &["util"]).len(),
            found,
            "{source}"
        );
    }
}
