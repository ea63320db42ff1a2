//! The two files of a node with a token: the token, which it reads again, and the revocations, which
//! it writes. All functions that use them block on the disk.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::TokenTrust;
use crate::identity::PublicKey;
use crate::identity::token::text::sha256_prefix;
use crate::identity::token::{
    KeyId, MAX_FILE, Revocation, Statement, Token, TokenError, read_file,
};
use crate::util::fsutil::{self, Links};

#[derive(Debug)]
pub(super) struct Files {
    token: Option<PathBuf>,
    dir: Option<PathBuf>,
    /// The file of revocations is named after the authority, so a new authority starts without any.
    name: String,
    may_write: bool,
    /// Guards the number of revocations in their file. Held while that is written.
    stored: Mutex<usize>,
    /// Guards the digest of the token file that was last accepted.
    accepted: Mutex<[u8; 32]>,
    /// Guards the last error of writing the revocations.
    store_error: Mutex<Option<String>>,
}

impl Files {
    pub(super) fn new(
        token: Option<PathBuf>,
        dir: Option<PathBuf>,
        authority: &PublicKey,
        may_write: bool,
    ) -> Self {
        Self {
            token,
            dir,
            name: format!("revoked-{}", KeyId::of(authority)),
            may_write,
            stored: Mutex::default(),
            accepted: Mutex::default(),
            store_error: Mutex::default(),
        }
    }

    /// A damaged file is an error, because the node would admit a revoked token without it.
    pub(super) fn read_revocations(&self, key: &PublicKey) -> Result<Vec<Revocation>, TokenError> {
        let Some(path) = self.dir.as_ref().map(|dir| dir.join(&self.name)) else {
            return Ok(Vec::new());
        };
        let Some(content) = fsutil::read(&path, MAX_FILE, Links::Follow)? else {
            return Ok(Vec::new());
        };
        match Statement::parse(&content.bytes) {
            Err(TokenError::NotText(_, cause)) => Err(TokenError::StoreNotText(path, cause)),
            Ok(stored) if stored.verify(key).is_ok() => {
                let mut ids: Vec<KeyId> = stored.revocations.iter().map(Revocation::id).collect();
                ids.sort_unstable();
                ids.dedup();
                *self.stored.lock() = ids.len();
                Ok(stored.revocations)
            }
            _ => Err(TokenError::BadStore(path)),
        }
    }

    /// The last error of writing the revocations.
    pub(super) fn store_error(&self) -> Option<String> {
        self.store_error.lock().clone()
    }
}

impl TokenTrust {
    /// The file that the token came from.
    pub fn file(&self) -> Option<&Path> {
        self.files.token.as_deref()
    }

    /// Writes the revocations if their file lacks one. A failure is kept for the status, and logged
    /// once unless the directory is read-only, as in many containers.
    pub fn store_revocations(&self) {
        let files = &self.files;
        let Some(dir) = files.dir.as_ref().filter(|_| files.may_write) else {
            return;
        };
        let mut stored = files.stored.lock();
        let all = Statement {
            authority: self.authority(),
            revocations: self.revocations_after(0),
        };
        if all.revocations.len() == *stored {
            return;
        }
        let line = all.to_text() + "\n";
        let written = fsutil::ensure_key_dir(dir)
            .and_then(|()| fsutil::write_atomic(dir, &files.name, line.as_bytes(), 0o600));
        match written {
            Ok(()) => {
                *stored = all.revocations.len();
                let ids = all.revocations.iter().map(Revocation::id);
                self.state.lock().durable.extend(ids);
                *files.store_error.lock() = None;
            }
            Err(fault) => {
                let former = files.store_error.lock().replace(fault.to_string());
                if former.is_none() && !fault.is_denied() {
                    tracing::warn!(cause = %fault, "the revocations of tokens cannot be stored");
                }
            }
        }
    }

    /// Reads the token file, and uses its token if that is new and admits this node. Otherwise the
    /// token in use stays, and the cause is logged once.
    pub fn reload_token(&self) {
        let Some(path) = self.file() else {
            return;
        };
        let reloaded = read_file(path).and_then(|text| {
            let digest = sha256_prefix(text.as_bytes());
            if digest != *self.files.accepted.lock() {
                self.replace_token(Token::parse(text.as_bytes())?)?;
                *self.files.accepted.lock() = digest;
            }
            Ok(())
        });
        let error = reloaded.err().map(|error| error.to_string());
        let former = std::mem::replace(&mut self.state.lock().file_error, error.clone());
        if let Some(cause) = error.filter(|error| Some(error) != former.as_ref()) {
            tracing::warn!(%cause, "the token file is not accepted, and the former token stays in use");
        }
    }
}
