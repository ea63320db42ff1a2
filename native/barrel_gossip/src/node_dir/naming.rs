//! Notices that a node has another name than at its last start, and gives each name its own key.
//!
//! A peer refuses a pinned key under another name.
//!
//! A peer also refuses a pinned name with another key. So the key of a former name waits in
//! `keys/former/<name>` until the node has that name again.

use std::fs;
use std::path::Path;

use barrel_quic::identity::keydir::{self, PUBLIC_FILE, SECRET_FILE, VOUCHER_FILE};
use barrel_quic::identity::name::NodeName;
use barrel_quic::util::fsutil::{self, FileFault, Links};

use super::{KEYS, NAME_FILE, NodeDirError, Settings, name_in_path};

const FORMER: &str = "former";
/// Room for a name, and for the white space that an editor adds.
const MAX_NAME_FILE: usize = 2048;

/// Stores the present name, and returns the former one if that differs.
///
/// The key in use belongs to the stored name at every moment, so the next start completes an
/// interrupted change, under whatever name.
pub(super) fn apply_name(settings: Settings<'_>) -> Result<Option<NodeName>, NodeDirError> {
    let Settings { dir, name, .. } = settings;
    let keys = dir.join(KEYS);
    let kept_for = |name: &NodeName| keys.join(FORMER).join(name.as_str());
    // A node without `node_dir` can use the directory through the link that a move has left.
    let lock = keys.exists().then(|| keydir::lock_identity(&keys));
    let _lock = lock.transpose()?;

    let former = stored_name(dir)?.filter(|stored| stored != name);
    let retired = former.as_ref().filter(|_| settings.owns_key);
    if let Some(retired) = retired {
        move_key(&keys, &kept_for(retired))?;
    }
    if former.is_some() || !dir.join(NAME_FILE).exists() {
        match store_name(dir, name) {
            Err(fault) if fault.is_denied() && retired.is_none() => {}
            stored => stored?,
        }
    }
    let kept = kept_for(name);
    let has_two_keys = keys.join(SECRET_FILE).exists() && kept.join(SECRET_FILE).exists();
    if !has_two_keys {
        move_key(&kept, &keys)?;
    }
    Ok(former)
}

/// The name of the node that last used `dir`. Without `node_dir`, that is the name of the directory.
pub(super) fn stored_name(dir: &Path) -> Result<Option<NodeName>, NodeDirError> {
    let path = dir.join(NAME_FILE);
    let Some(content) = fsutil::read(&path, MAX_NAME_FILE, Links::Follow)? else {
        return Ok(name_in_path(dir));
    };
    match NodeName::parse(content.bytes.trim_ascii()) {
        Ok(name) => Ok(Some(name)),
        Err(_) => Err(NodeDirError::BadName(path)),
    }
}

pub(super) fn store_name(dir: &Path, name: &NodeName) -> Result<(), FileFault> {
    let line = format!("{}\n", name.as_str());
    fsutil::write_atomic(dir, NAME_FILE, line.as_bytes(), 0o644)
}

fn move_key(from: &Path, to: &Path) -> Result<(), FileFault> {
    for file in [SECRET_FILE, PUBLIC_FILE, VOUCHER_FILE] {
        let path = from.join(file);
        if path.exists() {
            fsutil::ensure_dir(to)?;
            fs::rename(&path, to.join(file)).map_err(FileFault::io("move", &path))?;
            fsutil::sync_dir(to)?;
            fsutil::sync_dir(from)?;
        }
    }
    Ok(())
}
