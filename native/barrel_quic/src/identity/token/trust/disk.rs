//! What a data directory remembers of the tokens that its data was written under.
//!
//! ```text
//! <dir>/cluster     the name of the cluster, as one line
//! <dir>/authority   the id of the authority, as one line
//! ```
//!
//! A node writes a file that is missing and never replaces one, so an operator accepts a change by
//! removing the file. The functions block on the disk.

use std::path::{Path, PathBuf};

use super::TokenTrust;
use crate::identity::token::{Affiliation, ClusterName, KeyId, TokenError};
use crate::util::encoding;
use crate::util::fsutil::{self, FileFault, Links};

const CLUSTER_FILE: &str = "cluster";
const AUTHORITY_FILE: &str = "authority";

/// Room for a name, and for the white space that an editor adds.
const MAX_LINE: usize = 256;

/// The data directory of a running application.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The directory.
    pub dir: PathBuf,
    /// The authority that the directory remembers, if it is not that of the token.
    pub other_authority: Option<KeyId>,
    /// Why the files cannot be written or read. A read-only directory is no error, as it gets no data.
    pub error: Option<String>,
    /// The affiliation for which both files are known to be right.
    settled_for: Option<Affiliation>,
}

impl TokenTrust {
    /// Gives this node the name that `dir` remembers. Fails if the node has another one.
    pub fn check_disk(&self, dir: &Path) -> Result<(), TokenError> {
        let path = dir.join(CLUSTER_FILE);
        if !path.exists() {
            return Ok(());
        }
        let stored = read_line(&path).and_then(|line| ClusterName::parse(&line));
        let stored = stored.ok_or(TokenError::BadClusterFile(path))?;
        let mut state = self.state.lock();
        match &state.affiliation {
            Affiliation::Named(own) if *own != stored => {
                let (dir, own) = (dir.into(), own.clone());
                return Err(TokenError::DataOfOtherCluster { dir, stored, own });
            }
            _ => state.affiliation = Affiliation::Named(stored),
        }
        drop(state);
        self.changes.send_replace(());
        Ok(())
    }

    /// Checks `dir`, and has it remember the authority and the name, also one that comes later.
    pub fn use_disk(&self, dir: &Path) -> Result<(), TokenError> {
        self.check_disk(dir)?;
        let _writing = self.disk_writes.lock();
        self.write_disk(Disk {
            dir: dir.into(),
            other_authority: None,
            error: None,
            settled_for: None,
        });
        Ok(())
    }

    /// Writes the files that the directory of [`Self::use_disk`] lacks.
    pub fn update_disk(&self) {
        let _writing = self.disk_writes.lock();
        let disk = self.state.lock().disk.clone();
        if let Some(disk) = disk.filter(|disk| disk.settled_for != Some(self.affiliation())) {
            self.write_disk(disk);
        }
    }

    fn write_disk(&self, mut disk: Disk) {
        let affiliation = self.affiliation();
        let written = write_missing(&disk.dir, AUTHORITY_FILE, &self.authority().to_string());
        let written = written.and_then(|()| match &affiliation {
            Affiliation::Named(name) => write_missing(&disk.dir, CLUSTER_FILE, name.as_str()),
            _ => Ok(()),
        });
        let path = disk.dir.join(AUTHORITY_FILE);
        let stored = read_line(&path).and_then(|line| KeyId::parse(&line));
        disk.other_authority = stored.filter(|id| *id != self.authority());
        disk.settled_for =
            (written.is_ok() && stored == Some(self.authority())).then_some(affiliation);
        let fault = written.err().filter(|fault| !fault.is_denied());
        disk.error = match fault {
            Some(fault) => Some(fault.to_string()),
            None if stored.is_none() && path.exists() => {
                Some(format!("{} is damaged or unreadable", path.display()))
            }
            None => None,
        };
        self.state.lock().disk = Some(disk);
    }
}

fn read_line(path: &Path) -> Option<Vec<u8>> {
    let content = fsutil::read(path, MAX_LINE, Links::Follow).ok()??;
    let text = encoding::decode(&content.bytes).ok()?;
    Some(text.trim_ascii().into())
}

fn write_missing(dir: &Path, file: &str, line: &str) -> Result<(), FileFault> {
    if dir.join(file).exists() {
        return Ok(());
    }
    fsutil::ensure_dir(dir)?;
    fsutil::write_atomic(dir, file, format!("{line}\n").as_bytes(), 0o644)
}
