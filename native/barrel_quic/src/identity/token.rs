//! Tokens: admission by a chain of signatures, without pins and without a server.
//!
//! ```text
//! authority key ── signs ──► grant for the token's key ── which signs ──► a node's key and name
//!       └───────── signs ──► revocation of a token
//! ```
//!
//! This file holds the token itself, the one string that configures a node.
//!
//! ```text
//! text        the printable form of tokens and statements
//! values      how that form is found in a file or variable
//! cluster     the name of a cluster
//! grant       what the authority allows a token
//! chain       a grant and the token's signature for one node
//! revocation  revocations, and statements that carry them
//! authority   the directory of an authority
//! trust       what a running node admits
//! clients     the last use of each token by a client
//! hosts       the log of the hosts that use each token
//! ```

mod authority;
mod chain;
mod clients;
mod cluster;
mod error;
mod grant;
mod hosts;
mod reader;
mod revocation;
mod text;
mod trust;
mod values;

use std::fmt;
use std::path::Path;

use zeroize::Zeroizing;

pub use self::authority::{Authority, TokenRequest};
pub use self::chain::{Chain, MAX_CHAIN};
pub use self::clients::{ClientUse, Clients};
pub use self::cluster::{Affiliation, ClusterName, MAX_AFFILIATION, OtherCluster};
pub use self::error::{TokenError, TokenRefusal};
pub use self::grant::{Grant, GrantTerms, KeyId, unix_time};
use self::reader::Reader;
pub use self::revocation::{MAX_REVOCATIONS, REVOCATION_SIZE, Revocation, Statement};
pub use self::text::Kind;
pub use self::trust::{DIGEST_SIZE, Disk, TokenSettings, TokenStatus, TokenTrust};
use crate::identity::{Identity, KEY_SIZE, PublicKey};
use crate::util::encoding;
use crate::util::fsutil::{self, FileFault, Links};

/// The most contacts in a token. A DNS name stands for any number of nodes.
pub const MAX_CONTACTS: usize = 16;

/// The name of the cluster is encoded as a last contact with this prefix.
const CLUSTER_PREFIX: &str = "cluster:";

/// The longest token file: a token with all contacts and revocations has about 105 kB.
const MAX_FILE: usize = 256 << 10;

/// A token whose grant and revocations are signed by its authority.
///
/// ```text
///  bytes
///     32  the authority's public key
///     32  the token's secret seed
///      .  the grant
///   1, N  the cookie
///      1  the number of contacts, then each as 1, N; the last may be `cluster:NAME`
///   72 R  revocations
/// ```
pub struct Token {
    authority: PublicKey,
    key: Identity,
    grant: Grant,
    cookie: Zeroizing<String>,
    contacts: Vec<String>,
    cluster: Option<ClusterName>,
    revocations: Vec<Revocation>,
}

impl Token {
    /// Parses and verifies the text of a token. Never panics, whatever the input.
    pub fn parse(text: &[u8]) -> Result<Self, TokenError> {
        let body = text::decode(Kind::Token, text)?;
        Self::decode(&body).ok_or(TokenError::Damaged(Kind::Token))
    }

    /// Like [`Token::parse`] for a variable or a key, which may hold the name of a file by mistake.
    pub fn parse_setting(text: &[u8]) -> Result<Self, TokenError> {
        let is_path = |text: &str| text.starts_with(['/', '.', '~']) || Path::new(text).exists();
        match Self::parse(text) {
            Err(TokenError::NoPrefix(_)) if str::from_utf8(text).is_ok_and(is_path) => {
                Err(TokenError::PathAsToken)
            }
            parsed => parsed,
        }
    }

    /// Reads a token from a file. Container engines choose the owner and mode of a secret and
    /// often make it a symbolic link, so only a world-writable file is refused.
    pub fn read(path: &Path) -> Result<Self, TokenError> {
        Self::parse(read_file(path)?.as_bytes())
    }

    /// Decodes and verifies the bytes inside the text.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let mut from = Reader::new(body);
        let authority = PublicKey(from.array()?);
        let key = Identity::from_seed(&Zeroizing::new(from.array::<KEY_SIZE>()?));
        let grant = Grant::read(&mut from)?;
        let cookie = Zeroizing::new(from.text()?.to_owned());
        let count = usize::from(from.byte()?);
        let contacts = (0..count).map(|_| from.text().map(str::to_owned));
        let mut contacts: Vec<String> = contacts.collect::<Option<_>>()?;
        let revocations = Revocation::decode_all(from.rest())?;
        let is_valid = is_cookie(&cookie)
            && are_contacts(&contacts)
            && *grant.key() == key.public()
            && grant.is_signed_by(&authority)
            && revocations.iter().all(|one| one.is_signed_by(&authority));
        let cluster = contacts
            .last()
            .and_then(|last| last.strip_prefix(CLUSTER_PREFIX));
        let cluster = cluster.and_then(|name| ClusterName::parse(name.as_bytes()));
        if cluster.is_some() {
            contacts.pop();
        }
        is_valid.then_some(Self {
            authority,
            key,
            grant,
            cookie,
            contacts,
            cluster,
            revocations,
        })
    }

    /// The text of the token. It contains the secret key and the cookie.
    pub fn to_text(&self) -> Zeroizing<String> {
        // The capacity holds the secrets, so that growing leaves no copy of them behind.
        let mut body = Zeroizing::new(Vec::with_capacity(MAX_FILE / 2));
        body.extend_from_slice(&self.authority.0);
        body.extend_from_slice(self.key.secret_seed().as_slice());
        body.extend_from_slice(&self.grant.encode());
        reader::push_text(&mut body, &self.cookie);
        let mut contacts = self.contacts.clone();
        contacts.extend(
            self.cluster
                .iter()
                .map(|name| format!("{CLUSTER_PREFIX}{name}")),
        );
        body.push(contacts.len() as u8);
        for contact in &contacts {
            reader::push_text(&mut body, contact);
        }
        body.extend(self.revocations.iter().flat_map(Revocation::encode));
        text::encode(Kind::Token, &body)
    }

    /// The public key of the authority.
    pub fn authority(&self) -> &PublicKey {
        &self.authority
    }

    /// What the authority allows this token.
    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// The cookie of the cluster.
    pub fn cookie(&self) -> &str {
        &self.cookie
    }

    /// The contacts, in the syntax of `contact_nodes`.
    pub fn contacts(&self) -> &[String] {
        &self.contacts
    }

    /// The name of the cluster.
    pub fn cluster(&self) -> Option<&ClusterName> {
        self.cluster.as_ref()
    }

    /// The revocations that were made before this token.
    pub fn revocations(&self) -> &[Revocation] {
        &self.revocations
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token")
            .field("id", &self.grant.id())
            .finish_non_exhaustive()
    }
}

fn read_file(path: &Path) -> Result<Zeroizing<String>, TokenError> {
    // A token that was put in place of the path must not reach the text of an error.
    if text::has_prefix(Kind::Token, path.as_os_str().as_encoded_bytes()) {
        return Err(TokenError::TokenAsPath);
    }
    let content = fsutil::read(path, MAX_FILE, Links::Follow).map_err(TokenError::File)?;
    let content = content.ok_or_else(|| TokenError::NoFile(path.into()))?;
    let (bytes, mode) = (Zeroizing::new(content.bytes), content.mode);
    if mode & 0o002 != 0 {
        let path = path.into();
        return Err(TokenError::File(FileFault::WritableByOthers { path, mode }));
    }
    encoding::decode(&bytes).map_err(|cause| TokenError::FileNotText(path.into(), cause))
}

/// The rule of OTP's cookie file, and the length of an atom.
fn is_cookie(text: &str) -> bool {
    (1..=255).contains(&text.len()) && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

fn are_contacts(contacts: &[String]) -> bool {
    let is_contact = |text: &String| {
        (1..=255).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
    };
    contacts.len() <= MAX_CONTACTS && contacts.iter().all(is_contact)
}

#[cfg(test)]
mod tests;
