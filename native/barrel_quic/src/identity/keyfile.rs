//! Reads a key that an operator provides as one file, such as a mounted secret.
//!
//! A file of 32 bytes is the secret seed as in a key directory, whatever they are. Any other is a
//! text with its 64 hexadecimal digits. The file is never written. Container engines choose its owner
//! and mode and often make it a symbolic link, so only a world-writable file is refused.

use std::path::Path;

use zeroize::Zeroizing;

use crate::identity::keydir::KeyDirError;
use crate::identity::{Identity, KEY_SIZE};
use crate::util::encoding;
use crate::util::fsutil::{self, FileFault, Links};

/// Enough for the digits and some white space, also in UTF-16.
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
    if let Ok(seed) = bytes.as_slice().try_into() {
        return Ok(Identity::from_seed(seed));
    }
    let text = encoding::decode(&bytes).map_err(|cause| KeyDirError::KeyFileNotText {
        path: path.into(),
        cause,
    })?;
    let mut seed = Zeroizing::new([0; KEY_SIZE]);
    match base16ct::mixed::decode(text.trim_ascii(), seed.as_mut_slice()) {
        Ok(decoded) if decoded.len() == KEY_SIZE => Ok(Identity::from_seed(&seed)),
        _ => Err(not_a_key()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::encoding::samples;

    const DIGITS: &str = "abababababababababababababababababababababababababababababababab";

    fn load_seed(bytes: &[u8]) -> Result<[u8; KEY_SIZE], KeyDirError> {
        let file = tempfile::NamedTempFile::with_prefix("secret").unwrap();
        std::fs::write(&file, bytes).unwrap();
        Ok(*load(file.path())?.secret_seed())
    }

    #[test]
    fn digits_are_read_in_each_encoding() {
        for text in [
            DIGITS.to_owned(),
            format!("{DIGITS}\n"),
            format!("\n {} \n\n", DIGITS.to_uppercase()),
        ] {
            for bytes in samples::accepted(&text) {
                assert_eq!(load_seed(&bytes).unwrap(), [0xab; KEY_SIZE]);
            }
        }
    }

    #[test]
    fn a_raw_key_that_looks_like_a_text_stays_the_same_key() {
        let edges: [&[u8]; 8] = [
            b"",
            b"\xff\xfe",
            b"\xfe\xff",
            b"\xef\xbb\xbf",
            b" ",
            b"\0",
            b"\n",
            b"\r\n",
        ];
        for start in edges {
            for end in edges {
                let middle = &DIGITS.as_bytes()[..KEY_SIZE - start.len() - end.len()];
                let key = [start, middle, end].concat();
                assert_eq!(load_seed(&key).unwrap()[..], key);
            }
        }
    }

    #[test]
    fn another_encoding_is_refused_with_the_file_and_the_cause() {
        for (bytes, cause) in samples::refused(DIGITS) {
            let error = load_seed(&bytes).unwrap_err();
            let message = error.to_string();
            assert_eq!(error.code(), "bad_key_file");
            assert!(message.contains("/secret") && message.contains(&cause.to_string()));
            assert!(!format!("{message} {error:?}").contains("abab"));
        }
    }

    #[test]
    fn a_key_of_another_length_is_refused() {
        let longer = format!("{DIGITS}ab");
        for text in ["", &DIGITS[..33], &DIGITS[..62], &DIGITS[..63], &longer] {
            let error = load_seed(text.as_bytes()).unwrap_err();
            assert_eq!(error.code(), "bad_key_file");
        }
    }
}
