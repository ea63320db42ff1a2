//! Reads a key that an operator provides as one file, such as a mounted secret.
//!
//! The file holds the secret seed: 32 bytes as in a key directory, or 64 hexadecimal digits. It is
//! never written. Container engines choose the owner and mode of such a file and often make it a
//! symbolic link, so only a world-writable file is refused.

use std::path::Path;

use zeroize::Zeroizing;

use crate::identity::keydir::KeyDirError;
use crate::identity::{Identity, KEY_SIZE};
use crate::util::fsutil::{self, FileFault, Links};

/// Enough for the digits and some white space.
const MAX_SIZE: usize = 256;

/// Reads the identity in `path`.
pub fn load(path: &Path) -> Result<Identity, KeyDirError> {
    let not_a_key = || KeyDirError::BadKeyFile { path: path.into() };
    let content = match fsutil::read(path, MAX_SIZE, Links::Follow) {
        Ok(Some(content)) => content,
        Ok(None) => return Err(KeyDirError::NoKeyFile { path: path.into() }),
        Err(FileFault::WrongSize { .. } | FileFault::NotAFile { .. }) => return Err(not_a_key()),
        Err(fault) => return Err(fault.into()),
    };
    let (bytes, mode) = (Zeroizing::new(content.bytes), content.mode);
    if mode & 0o002 != 0 {
        let path = path.into();
        return Err(FileFault::WritableByOthers { path, mode }.into());
    }
    let seed = decode_seed(&bytes).ok_or_else(not_a_key)?;
    Ok(Identity::from_seed(&seed))
}

fn decode_seed(bytes: &[u8]) -> Option<Zeroizing<[u8; KEY_SIZE]>> {
    let mut seed = Zeroizing::new([0; KEY_SIZE]);
    if bytes.len() == KEY_SIZE {
        seed.copy_from_slice(bytes);
        return Some(seed);
    }
    let digits = bytes.trim_ascii();
    if digits.len() != 2 * KEY_SIZE {
        return None;
    }
    for (index, digit) in digits.iter().enumerate() {
        seed[index / 2] = seed[index / 2] << 4 | char::from(*digit).to_digit(16)? as u8;
    }
    Some(seed)
}
