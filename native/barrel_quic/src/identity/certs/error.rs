//! Errors and warnings about the certificate.

use std::path::PathBuf;

use super::{CERT_FILE, KEY_FILE};
use crate::util::fsutil::{self, FileFault};

/// A certificate problem that is not fatal, because nodes do not check certificate dates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertWarning {
    /// The operator's certificate has expired.
    #[error("the certificate {path} has expired and is used nevertheless; replace it")]
    Expired {
        /// Its file.
        path: PathBuf,
    },
    /// A generated certificate is due for renewal, and the renewal failed.
    #[error("the certificate is due and was not renewed: {why}")]
    NotRenewed {
        /// Why, with a remedy.
        why: String,
    },
}

/// Why a certificate cannot be loaded, generated or replaced.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// Users other than the owner have access to the key file.
    #[error(
        "the key {path} has mode {mode:04o} and other users may have read it; {}, and replace certificate and key if \
         they are not trusted",
        fsutil::insecure_key_remedy(*.mode)
    )]
    InsecureKeyFile {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// One of the two files is missing.
    #[error(
        "{present} is there but {missing} is missing; put it there, or remove the first one to have both generated"
    )]
    HalfPresent {
        /// The file that is there.
        present: PathBuf,
        /// The file that is not.
        missing: PathBuf,
    },
    /// The key is not that of the certificate.
    #[error(
        "{KEY_FILE} in {dir} is not the key of {CERT_FILE}; put the right pair there, or remove both to have them \
         generated"
    )]
    KeyMismatch {
        /// The directory.
        dir: PathBuf,
    },
    /// The file holds no certificate that can be read.
    #[error(
        "{path} is no certificate in PEM that can be used: {why}; replace it, or remove it and {KEY_FILE} to have \
         both generated"
    )]
    BadCertificate {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The file holds no private key that can be used.
    #[error(
        "{path} is no private key in PEM that can be used: {why}; replace it by an unencrypted ECDSA, Ed25519 or RSA \
         key"
    )]
    BadKey {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The key file holds an Ed25519 identity.
    #[error(
        "{path} holds the identity of a node and no key in PEM; set quic_cert_dir to another directory than \
         auth_key_dir"
    )]
    IdentityKey {
        /// The file.
        path: PathBuf,
    },
    /// There is no certificate to replace.
    #[error("there is no certificate in {dir} to replace; a node makes one when it starts")]
    NotFound {
        /// The directory.
        dir: PathBuf,
    },
    /// The certificate was supplied by the operator, so it is not replaced.
    #[error(
        "the certificate in {dir} was not made by this node; put the new pair in its place, which a running node \
         takes within an hour"
    )]
    OperatorSupplied {
        /// The directory.
        dir: PathBuf,
    },
    /// A file or the directory is faulty.
    #[error(transparent)]
    File(#[from] FileFault),
    /// Generating the certificate failed.
    #[error("no certificate could be made: {0}; put your own in place")]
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

impl From<rcgen::Error> for CertError {
    fn from(error: rcgen::Error) -> Self {
        Self::Generate(error.to_string())
    }
}
