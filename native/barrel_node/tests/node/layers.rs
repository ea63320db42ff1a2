// SPDX-License-Identifier: Apache-2.0

//! The order of the modules, as the table in `lib.rs` gives it.

use std::fs;
use std::path::Path;

const LIB: &str = include_str!("../../src/lib.rs");

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

fn order() -> Vec<&'static str> {
    let rows = LIB.lines().filter(|line| line.starts_with("//! | `"));
    rows.filter_map(|row| row.split('|').nth(1))
        .flat_map(words)
        .collect()
}

/// The module from which `lib.rs` exports a name. Any other name is returned as it is.
fn module_of(name: &str) -> &str {
    let mut exports = LIB.split("pub use ").skip(1);
    let export = exports.find(|export| words(export).any(|word| word == name));
    export
        .and_then(|export| words(export).next())
        .unwrap_or(name)
}

/// Checks that a file and those in its folder use none of the `later` modules.
fn check_imports(file: &Path, depth: usize, later: &[&str]) {
    let text = fs::read_to_string(file).expect("a source file");
    let lines = text.lines().filter(|line| !line.trim().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let code = code.replace(&format!("\nuse {}", "super::".repeat(depth)), "crate::");
    for path in code.split("crate::").skip(1) {
        let names = match path.strip_prefix('{') {
            Some(list) => list.split(';').next(),
            None => words(path).next(),
        };
        for name in names.into_iter().flat_map(words) {
            assert!(!later.contains(&module_of(name)), "{file:?} uses {name}");
        }
    }
    for entry in fs::read_dir(file.with_extension("")).into_iter().flatten() {
        let path = entry.expect("an entry of the folder").path();
        if path.is_file() {
            check_imports(&path, depth + 1, later);
        }
    }
}

#[test]
fn a_module_imports_only_those_before_it() {
    let order = order();
    for line in LIB.lines() {
        if let Some(name) = line.trim_start_matches("pub ").strip_prefix("mod ") {
            assert!(
                order.contains(&name.trim_end_matches(';')),
                "the table lacks {name}"
            );
        }
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (at, module) in order.iter().enumerate() {
        check_imports(&source.join(format!("{module}.rs")), 1, &order[at + 1..]);
    }
}
