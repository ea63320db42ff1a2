//! The names of pin files.
//!
//! The pin of a node is in `<node>.pub`, its *plain* name. Some file systems ignore case, such as
//! that of macOS. So if another node has that name in another case, the pin is in
//! `<node>+<tag>.pub`, where the tag depends on the case. This holds on every file system, so that
//! a directory can be copied to any other.

use std::fs;
use std::io::ErrorKind::{InvalidFilename, NotFound};
use std::path::Path;

use ring::digest::{SHA256, digest};

use crate::identity::hex;
use crate::identity::name::NodeName;
use crate::util::fsutil::FileFault;

pub(super) const SUFFIX: &str = ".pub";

/// The length of a tag: too long to find two spellings of a name with one tag by trying.
const TAG_DIGITS: usize = 32;

/// The name under which the pin of a node is written. Lists the directory.
pub(super) fn name_to_write(trusted: &Path, node: &NodeName) -> Result<String, FileFault> {
    let (plain, tagged) = (plain_name(node), tagged_name(node));
    Ok(match existing(trusted, node)?.into_iter().next() {
        Some(name) => name,
        None if is_taken(trusted, &plain)? => tagged,
        None => plain,
    })
}

/// The names of the files of a node. The first one counts: an operator may place a plain file
/// beside a tagged one. Lists the directory only if the file system ignores case.
pub(super) fn existing(trusted: &Path, node: &NodeName) -> Result<Vec<String>, FileFault> {
    // Any other error is reported by the operation on the file.
    let exists = |name: &str| {
        let found = trusted.join(name).symlink_metadata();
        !found.is_err_and(|error| matches!(error.kind(), NotFound | InvalidFilename))
    };
    let (plain, tagged) = (plain_name(node), tagged_name(node));
    let ignores_case = || exists(&plain.to_ascii_uppercase());
    let has_plain = exists(&plain) && !(ignores_case() && is_taken(trusted, &plain)?);
    let names = [
        has_plain.then_some(plain),
        exists(&tagged).then_some(tagged),
    ];
    Ok(names.into_iter().flatten().collect())
}

/// The node of a file name without [`SUFFIX`], and whether the name is plain.
pub(super) fn parse(stem: &str) -> Result<(NodeName, bool), String> {
    let tagged = (stem.split_once('+'))
        .and_then(|(name, found)| NodeName::parse(name).ok().filter(|node| tag(node) == found));
    match tagged {
        Some(node) => Ok((node, false)),
        None => NodeName::parse(stem)
            .map(|node| (node, true))
            .map_err(|error| format!("{error}; rename or remove it")),
    }
}

/// Whether the directory has this name only in another case.
fn is_taken(trusted: &Path, name: &str) -> Result<bool, FileFault> {
    let entries = match fs::read_dir(trusted) {
        Err(error) if error.kind() == NotFound => return Ok(false),
        entries => entries.map_err(FileFault::io("read", trusted))?,
    };
    let mut is_taken = false;
    for entry in entries {
        let other = entry.map_err(FileFault::io("read", trusted))?.file_name();
        if other == name {
            return Ok(false);
        }
        is_taken |= other.eq_ignore_ascii_case(name);
    }
    Ok(is_taken)
}

fn plain_name(node: &NodeName) -> String {
    format!("{node}{SUFFIX}")
}

fn tagged_name(node: &NodeName) -> String {
    format!("{node}+{}{SUFFIX}", tag(node))
}

fn tag(node: &NodeName) -> String {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, node.as_str().as_bytes()).as_ref());
    hex(&bytes)[..TAG_DIGITS].to_owned()
}
