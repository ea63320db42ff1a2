//! The directory of an authority, which makes and revokes tokens. No node needs it.
//!
//! ```text
//! <dir>/authority.key   the secret seed, 32 bytes, and the cookie
//! <dir>/<id>.grant      the grant of each token; the token's secret key is not kept
//! <dir>/revoked         a statement with all revocations
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use super::reader::Reader;
use super::{
    ClusterName, Grant, GrantTerms, KeyId, MAX_CONTACTS, MAX_FILE, MAX_REVOCATIONS, Revocation,
    Statement, Token, TokenError, are_contacts, is_cookie,
};
use crate::identity::{Identity, KEY_SIZE, hex};
use crate::util::encoding;
use crate::util::fsutil::{self, DirLock, FileFault, Links};

const KEY_FILE: &str = "authority.key";
const REVOKED_FILE: &str = "revoked";
const GRANT_EXTENSION: &str = "grant";

/// The longest lifetime of a token that expires: 100 years.
const MAX_TTL: u64 = 100 * 366 * 24 * 3600;

/// A new token holds all revocations up to this number, which take 3 KiB. A node cannot tell that a
/// revoked token has expired, so without a disk it warns of each revocation that its token lacks.
const FEW_REVOCATIONS: usize = 32;

/// The seconds by which the clock of a node may differ from that of the authority: a day covers
/// every wrong time zone.
const CLOCK_MARGIN: u64 = 24 * 3600;

/// An open authority. All its functions block on the disk.
pub struct Authority {
    dir: PathBuf,
    key: Identity,
    cookie: Zeroizing<String>,
}

/// What an operator asks for in a new token.
#[derive(Clone, Debug, Default)]
pub struct TokenRequest {
    /// The contacts, in the syntax of `contact_nodes`.
    pub contacts: Vec<String>,
    /// The name of the cluster.
    pub cluster: Option<String>,
    /// The pattern of member names; `None` allows all.
    pub pattern: Option<String>,
    /// The lifetime in seconds; `None` is unlimited.
    pub ttl: Option<u64>,
    /// The token admits only clients.
    pub client: bool,
    /// A text for operators.
    pub label: String,
}

impl Authority {
    /// Creates an authority, with the cookie in `cookie_file` or a random one.
    pub fn init(dir: &Path, cookie_file: Option<&Path>) -> Result<Self, TokenError> {
        let cookie = match cookie_file {
            Some(path) => read_cookie(path)?,
            None => Zeroizing::new(hex(&Identity::generate()?.secret_seed())),
        };
        fsutil::ensure_key_dir(dir)?;
        let _lock = DirLock::take(dir)?;
        if fs::symlink_metadata(dir.join(KEY_FILE)).is_ok() {
            return Err(TokenError::AuthorityExists(dir.into()));
        }
        let key = Identity::generate()?;
        let bytes = Zeroizing::new([key.secret_seed().as_slice(), cookie.as_bytes()].concat());
        fsutil::write_atomic(dir, KEY_FILE, &bytes, 0o600)?;
        let dir = dir.into();
        Ok(Self { dir, key, cookie })
    }

    /// Opens the authority in `dir`.
    pub fn open(dir: &Path) -> Result<Self, TokenError> {
        fsutil::check_dir(dir)?;
        let path = dir.join(KEY_FILE);
        let content = fsutil::read(&path, MAX_FILE, Links::Follow)?;
        let content = content.ok_or_else(|| TokenError::NoAuthority(dir.into()))?;
        let bytes = Zeroizing::new(content.bytes);
        if content.mode & 0o077 != 0 {
            return Err(TokenError::ExposedAuthority(path));
        }
        let parts = bytes.split_first_chunk::<KEY_SIZE>();
        let parts = parts.and_then(|(seed, cookie)| Some((seed, str::from_utf8(cookie).ok()?)));
        let (seed, cookie) = (parts.filter(|(_, cookie)| is_cookie(cookie)))
            .ok_or(TokenError::BadAuthority(path))?;
        Ok(Self {
            dir: dir.into(),
            key: Identity::from_seed(seed),
            cookie: Zeroizing::new(cookie.to_owned()),
        })
    }

    /// The id of the authority.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.key.public())
    }

    /// Makes a token at `now` seconds since 1970, and records its grant.
    pub fn create(&self, request: TokenRequest, now: u64) -> Result<Token, TokenError> {
        let mut token = self.sign_token(request, now)?;
        token.revocations = self.revocations()?;
        if token.revocations.len() > FEW_REVOCATIONS {
            token
                .revocations
                .retain(|one| !self.has_long_expired(one.id(), now));
        }
        let grant = &token.grant;
        fsutil::write_atomic(&self.dir, &grant_file(grant.id()), &grant.encode(), 0o600)?;
        Ok(token)
    }

    /// Makes the client token with which the tool delivers a revocation. It is not recorded, so it
    /// must not leave the process. It holds no revocations, so connecting changes nothing.
    pub fn create_for_tool(&self, contacts: Vec<String>, now: u64) -> Result<Token, TokenError> {
        let request = TokenRequest {
            contacts,
            ttl: Some(CLOCK_MARGIN),
            client: true,
            label: "token revoke".into(),
            ..TokenRequest::default()
        };
        self.sign_token(request, now)
    }

    /// False if the grant is missing or damaged.
    fn has_long_expired(&self, id: KeyId, now: u64) -> bool {
        let Ok(Some(grant)) = self.read_grant(&self.dir.join(grant_file(id))) else {
            return false;
        };
        let expires = grant.terms().expires;
        expires.is_some_and(|end| now.saturating_sub(end) >= CLOCK_MARGIN)
    }

    fn sign_token(&self, request: TokenRequest, now: u64) -> Result<Token, TokenError> {
        let parse =
            |name: String| ClusterName::parse(name.as_bytes()).ok_or(TokenError::BadCluster);
        let cluster = request.cluster.map(parse).transpose()?;
        let places = request.contacts.len() + usize::from(cluster.is_some());
        if !are_contacts(&request.contacts) || places > MAX_CONTACTS {
            return Err(TokenError::BadContact);
        }
        if request.ttl.is_some_and(|ttl| !(1..=MAX_TTL).contains(&ttl)) {
            return Err(TokenError::BadTtl);
        }
        let terms = GrantTerms {
            pattern: request.pattern.unwrap_or_else(|| "*".into()),
            label: request.label,
            client: request.client,
            created: now,
            expires: request.ttl.map(|ttl| now.saturating_add(ttl)),
        };
        let key = Identity::generate()?;
        let grant = Grant::sign(&self.key, key.public(), terms)?;
        Ok(Token {
            authority: self.key.public(),
            key,
            grant,
            cookie: self.cookie.clone(),
            contacts: request.contacts,
            cluster,
            revocations: Vec::new(),
        })
    }

    /// The grants of all tokens, oldest first, each with whether it is revoked.
    pub fn list(&self) -> Result<Vec<(Grant, bool)>, TokenError> {
        let revoked: Vec<KeyId> = self.revocations()?.iter().map(Revocation::id).collect();
        let mut grants = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(FileFault::io("list", &self.dir))? {
            let path = entry.map_err(FileFault::io("list", &self.dir))?.path();
            if is_grant_file(&path) {
                grants.extend(self.read_grant(&path)?);
            }
        }
        grants.sort_by_key(|grant| (grant.terms().created, grant.id()));
        let with_state = |grant: Grant| {
            let is_revoked = revoked.contains(&grant.id());
            (grant, is_revoked)
        };
        Ok(grants.into_iter().map(with_state).collect())
    }

    /// Revokes a token, unless it is revoked. Returns a statement of this revocation, and one of all.
    pub fn revoke(&self, id: KeyId) -> Result<(Statement, Statement), TokenError> {
        self.check_id(id)?;
        self.revoke_known(id, &[])
    }

    /// Checks that the directory has the grant or the revocation of a token. A mistyped id must not
    /// look like a success.
    pub fn check_id(&self, id: KeyId) -> Result<(), TokenError> {
        let is_revoked = self.revocations()?.iter().any(|one| one.id() == id);
        if is_revoked || self.read_grant(&self.dir.join(grant_file(id)))?.is_some() {
            Ok(())
        } else {
            Err(TokenError::UnknownToken)
        }
    }

    /// Like [`Self::revoke`], for an id that the caller has checked. Also records `others`, which
    /// another copy of the authority may have signed.
    pub fn revoke_known(
        &self,
        id: KeyId,
        others: &[Statement],
    ) -> Result<(Statement, Statement), TokenError> {
        for other in others {
            other.verify(&self.key.public())?;
        }
        let _lock = DirLock::take(&self.dir)?;
        let statement = |revocations| Statement {
            authority: self.id(),
            revocations,
        };
        let one = statement(vec![Revocation::sign(&self.key, id)]);
        let mut all = statement(self.revocations()?);
        let recorded = all.revocations.len();
        for revocation in others.iter().chain([&one]).flat_map(|new| &new.revocations) {
            if !all.revocations.contains(revocation) {
                all.revocations.push(*revocation);
            }
        }
        if all.revocations.len() > MAX_REVOCATIONS {
            return Err(TokenError::TooManyRevocations);
        }
        if all.revocations.len() > recorded {
            let line = all.to_text() + "\n";
            fsutil::write_atomic(&self.dir, REVOKED_FILE, line.as_bytes(), 0o600)?;
        }
        Ok((one, all))
    }

    /// All recorded revocations.
    pub fn revocations(&self) -> Result<Vec<Revocation>, TokenError> {
        let path = self.dir.join(REVOKED_FILE);
        let Some(content) = fsutil::read(&path, MAX_FILE, Links::Follow)? else {
            return Ok(Vec::new());
        };
        match Statement::parse(&content.bytes) {
            Ok(all) if all.verify(&self.key.public()).is_ok() => Ok(all.revocations),
            Err(TokenError::NotText(_, cause)) => Err(TokenError::AuthorityNotText(path, cause)),
            _ => Err(TokenError::BadAuthority(path)),
        }
    }

    fn read_grant(&self, path: &Path) -> Result<Option<Grant>, TokenError> {
        let Some(content) = fsutil::read(path, MAX_FILE, Links::Follow)? else {
            return Ok(None);
        };
        match Grant::read(&mut Reader::new(&content.bytes)) {
            Some(grant) if grant.is_signed_by(&self.key.public()) => Ok(Some(grant)),
            _ => Err(TokenError::BadAuthority(path.into())),
        }
    }
}

fn grant_file(id: KeyId) -> String {
    format!("{id}.{GRANT_EXTENSION}")
}

/// Archivers and file synchronizers add files such as `._<id>.grant` and `<id> (copy).grant`.
fn is_grant_file(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default();
    KeyId::parse(stem.as_encoded_bytes()).is_some_and(|id| path.ends_with(grant_file(id)))
}

fn read_cookie(path: &Path) -> Result<Zeroizing<String>, TokenError> {
    let content = fsutil::read(path, MAX_FILE, Links::Follow)?;
    let bytes = Zeroizing::new(content.map(|content| content.bytes).unwrap_or_default());
    let text =
        encoding::decode(&bytes).map_err(|cause| TokenError::CookieNotText(path.into(), cause))?;
    match text.trim_ascii() {
        cookie if is_cookie(cookie) => Ok(Zeroizing::new(cookie.to_owned())),
        _ => Err(TokenError::BadCookie(path.into())),
    }
}
