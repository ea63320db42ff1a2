//! Errors and warnings about the certificate.

use std::fmt;
use std::path::PathBuf;

use super::{CERT_FILE, KEY_FILE};
use crate::util::fsutil::{self, FileFault};

/// A certificate problem that is not fatal, because nodes do not check certificate dates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertWarning {
    /// The operator's certificate has expired.
    Expired {
        /// Its file.
        path: PathBuf,
    },
    /// A generated certificate is due for renewal, and the renewal failed.
    NotRenewed {
        /// Why, with a remedy.
        why: String,
    },
}

/// Why a certificate cannot be loaded, generated or replaced.
#[derive(Debug)]
pub enum CertError {
    /// Users other than the owner have access to the key file.
    InsecureKeyFile {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// One of the two files is missing.
    HalfPresent {
        /// The file that is there.
        present: PathBuf,
        /// The file that is not.
        missing: PathBuf,
    },
    /// The key is not that of the certificate.
    KeyMismatch {
        /// The directory.
        dir: PathBuf,
    },
    /// The file holds no certificate that can be read.
    BadCertificate {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The file holds no private key that can be used.
    BadKey {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The key file holds an Ed25519 identity.
    IdentityKey {
        /// The file.
        path: PathBuf,
    },
    /// There is no certificate to replace.
    NotFound {
        /// The directory.
        dir: PathBuf,
    },
    /// The certificate was supplied by the operator, so it is not replaced.
    OperatorSupplied {
        /// The directory.
        dir: PathBuf,
    },
    /// A file or the directory is faulty.
    File(FileFault),
    /// Generating the certificate failed.
    Generate(String),
}

impl CertError {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::InsecureKeyFile { .. } => "insecure_key_file",
            Self::HalfPresent { .. } => "certificate_incomplete",
            Self::KeyMismatch { .. } => "certificate_key_mismatch",
            Self::BadCertificate { .. } => "bad_certificate",
            Self::BadKey { .. } => "bad_certificate_key",
            Self::IdentityKey { .. } => "identity_key",
            Self::NotFound { .. } => "not_found",
            Self::OperatorSupplied { .. } => "operators_certificate",
            Self::File(fault) => fault.code(),
            Self::Generate(_) => "certificate_not_generated",
        }
    }
}

impl fmt::Display for CertError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InsecureKeyFile { path, mode } => write!(
                f,
                "the key {} has mode {mode:04o} and other users may have read it; {}, and replace certificate and key if \
                 they are not trusted",
                path.display(),
                fsutil::insecure_key_remedy(*mode)
            ),
            Self::HalfPresent { present, missing } => write!(
                f,
                "{} is there but {} is missing; put it there, or remove the first one to have both \
                 generated",
                present.display(),
                missing.display()
            ),
            Self::KeyMismatch { dir } => write!(
                f,
                "{KEY_FILE} in {} is not the key of {CERT_FILE}; put the right pair there, or \
                 remove both to have them generated",
                dir.display()
            ),
            Self::BadCertificate { path, why } => write!(
                f,
                "{} is no certificate in PEM that can be used: {why}; replace it, or remove it and \
                 {KEY_FILE} to have both generated",
                path.display()
            ),
            Self::BadKey { path, why } => write!(
                f,
                "{} is no private key in PEM that can be used: {why}; replace it by an \
                 unencrypted ECDSA, Ed25519 or RSA key",
                path.display()
            ),
            Self::IdentityKey { path } => write!(
                f,
                "{} holds the identity of a node and no key in PEM; set quic_cert_dir to another \
                 directory than auth_key_dir",
                path.display()
            ),
            Self::NotFound { dir } => write!(
                f,
                "there is no certificate in {} to replace; a node makes one when it starts",
                dir.display()
            ),
            Self::OperatorSupplied { dir } => write!(
                f,
                "the certificate in {} was not made by this node; put the new pair in its place, which a running \
                 node takes within an hour",
                dir.display()
            ),
            Self::File(fault) => fault.fmt(f),
            Self::Generate(why) => {
                write!(
                    f,
                    "no certificate could be made: {why}; put your own in place"
                )
            }
        }
    }
}

impl std::error::Error for CertError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::File(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for CertError {
    fn from(fault: FileFault) -> Self {
        Self::File(fault)
    }
}

impl From<rcgen::Error> for CertError {
    fn from(error: rcgen::Error) -> Self {
        Self::Generate(error.to_string())
    }
}

impl fmt::Display for CertWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired { path } => write!(
                f,
                "the certificate {} has expired and is used nevertheless; replace it",
                path.display()
            ),
            Self::NotRenewed { why } => {
                write!(f, "the certificate is due and was not renewed: {why}")
            }
        }
    }
}
