//! Tokens: the functions `authority_*` and `token_*`.
//!
//! The variables are read here, so that the secret key of a token never becomes a term. Only
//! `authority_create/2` and `authority_tool_token/2` return one.

use std::path::PathBuf;
use std::sync::Arc;

use barrel_quic::identity::name::PeerName;
use barrel_quic::identity::token::{
    Affiliation, Authority, ClientUse, ClusterName, Disk, Grant, KeyId, Revocation, Statement,
    Token, TokenError, TokenRequest, TokenSettings, TokenTrust, unix_time,
};
use parking_lot::Mutex;
use rustler::{Atom, Binary, Encoder, Env, Error, NifResult, Resource, ResourceArc, Term};

use crate::args::{defined, directory, field, optional, path};
use crate::raw;
use crate::signal::{self, atoms, failure, text};

/// Atoms that only this module uses.
mod token_atoms {
    rustler::atoms! {
        id, label, created, expires, never, authority, revocations, revoked, ttl, grant, source, variable,
        configured, accept_without_token, only_in_memory, store_error, file_error, refused_as,
        cluster, adopted_cluster, disk, dir, other_authority,
    }
}

/// Handle of the token and the revocations of an endpoint.
pub(crate) struct TokenHandle(pub(crate) Arc<TokenTrust>, Atom);

#[rustler::resource_impl]
impl Resource for TokenHandle {}

/// Guards the trust of the last endpoint. The next one inherits its revocations.
static LAST: Mutex<Option<Arc<TokenTrust>>> = Mutex::new(None);

/// A token with its source: the atom `key`, `variable` or `file`, and the file.
type Found = (Token, Atom, Option<PathBuf>);

/// The code and the text of an error.
struct Failure(&'static str, String);

impl From<TokenError> for Failure {
    fn from(error: TokenError) -> Self {
        Self(error.code(), error.to_string())
    }
}

fn reply<'a, T: Encoder>(env: Env<'a>, result: Result<T, impl Into<Failure>>) -> Term<'a> {
    match result.map_err(Into::into) {
        Ok(value) => (atoms::ok(), value).encode(env),
        Err(Failure(code, cause)) => failure(env, code, &cause),
    }
}

fn reply_ok(env: Env<'_>, result: Result<(), TokenError>) -> Term<'_> {
    match result {
        Ok(()) => atoms::ok().encode(env),
        Err(error) => failure(env, error.code(), &error.to_string()),
    }
}

/// Reads the token of this VM. `key` is the value of the configuration key.
fn find_token(key: Option<Binary<'_>>) -> Result<Found, Failure> {
    let variable = raw::getenv(c"BARREL_P2P_TOKEN");
    match (key, variable, raw::getenv(c"BARREL_P2P_TOKEN_FILE")) {
        (Some(text), None, None) => Ok((Token::parse_setting(&text)?, atoms::key(), None)),
        (None, Some(text), None) => Ok((Token::parse_setting(&text)?, token_atoms::variable(), None)),
        (None, None, Some(name)) => {
            let file = PathBuf::from(String::from_utf8_lossy(&name).as_ref());
            let token = Token::read(&file)?;
            // The working directory may change while the node runs.
            let file = std::path::absolute(&file).unwrap_or(file);
            Ok((token, atoms::file(), Some(file)))
        }
        (None, None, None) => Err(Failure(
            "no_token",
            "there is no token; set BARREL_P2P_TOKEN or BARREL_P2P_TOKEN_FILE".into(),
        )),
        _ => Err(Failure(
            "two_tokens",
            "more than one of BARREL_P2P_TOKEN, BARREL_P2P_TOKEN_FILE and the key token is set; keep one".into(),
        )),
    }
}

fn id<'a>(env: Env<'a>, id: KeyId) -> Term<'a> {
    text(env, &id.to_string())
}

fn ids<'a>(env: Env<'a>, all: impl IntoIterator<Item = KeyId>) -> Term<'a> {
    let all: Vec<Term<'a>> = all.into_iter().map(|one| id(env, one)).collect();
    all.encode(env)
}

fn grant_fields<'a>(env: Env<'a>, grant: &Grant) -> Vec<(Atom, Term<'a>)> {
    let terms = grant.terms();
    let expires = terms.expires.map(|time| time.encode(env));
    vec![
        (token_atoms::id(), id(env, grant.id())),
        (token_atoms::label(), text(env, &terms.label)),
        (atoms::name(), text(env, &terms.pattern)),
        (atoms::client(), terms.client.encode(env)),
        (token_atoms::created(), terms.created.encode(env)),
        (
            token_atoms::expires(),
            expires.unwrap_or(token_atoms::never().encode(env)),
        ),
    ]
}

/// The map `barrel_p2p_nif:grant()`.
pub(crate) fn grant<'a>(env: Env<'a>, grant: &Grant) -> Term<'a> {
    signal::map(env, &grant_fields(env, grant))
}

fn cluster<'a>(env: Env<'a>, name: Option<&ClusterName>) -> Term<'a> {
    name.map_or(atoms::undefined().encode(env), |name| {
        text(env, name.as_str())
    })
}

/// The keys `cluster` and `adopted_cluster` of the status.
fn affiliation_fields<'a>(env: Env<'a>, affiliation: &Affiliation) -> [(Atom, Term<'a>); 2] {
    let (own, adopted) = match affiliation {
        Affiliation::Named(name) => (Some(name), None),
        other => (None, other.name()),
    };
    [
        (token_atoms::cluster(), cluster(env, own)),
        (token_atoms::adopted_cluster(), cluster(env, adopted)),
    ]
}

/// The key `disk` of the status.
fn disk(env: Env<'_>, disk: Disk) -> Term<'_> {
    let mut fields = vec![(token_atoms::dir(), text(env, &disk.dir.to_string_lossy()))];
    if let Some(other) = disk.other_authority {
        fields.push((token_atoms::other_authority(), id(env, other)));
    }
    if let Some(error) = disk.error {
        fields.push((token_atoms::store_error(), text(env, &error)));
    }
    signal::map(env, &fields)
}

/// The public fields of a token besides its grant.
fn token_fields<'a>(env: Env<'a>, token: &Token) -> Vec<(Atom, Term<'a>)> {
    vec![
        (
            token_atoms::authority(),
            id(env, KeyId::of(token.authority())),
        ),
        (atoms::contacts(), token.contacts().encode(env)),
    ]
}

#[rustler::nif(schedule = "DirtyIo")]
fn authority_init<'a>(env: Env<'a>, dir: Term<'a>, cookie_file: Term<'a>) -> NifResult<Term<'a>> {
    let made = Authority::init(&path(dir)?, directory(cookie_file)?.as_deref());
    Ok(reply(env, made.map(|authority| id(env, authority.id()))))
}

#[rustler::nif(schedule = "DirtyIo")]
fn authority_create<'a>(env: Env<'a>, dir: Term<'a>, opts: Term<'a>) -> NifResult<Term<'a>> {
    let request = TokenRequest {
        contacts: field(opts, atoms::contacts())?,
        cluster: optional(opts, token_atoms::cluster())
            .map(Term::decode)
            .transpose()?,
        pattern: optional(opts, atoms::name())
            .map(Term::decode)
            .transpose()?,
        ttl: optional(opts, token_atoms::ttl())
            .map(Term::decode)
            .transpose()?,
        client: field(opts, atoms::client())?,
        label: field(opts, token_atoms::label())?,
    };
    let made = Authority::open(&path(dir)?).and_then(|open| open.create(request, unix_time()));
    let describe = |token: Token| (text(env, &token.to_text()), grant(env, token.grant()));
    Ok(reply(env, made.map(describe)))
}

#[rustler::nif(schedule = "DirtyIo")]
fn authority_list<'a>(env: Env<'a>, dir: Term<'a>) -> NifResult<Term<'a>> {
    let describe = |(grant, is_revoked): &(Grant, bool)| {
        let mut fields = grant_fields(env, grant);
        fields.push((token_atoms::revoked(), is_revoked.encode(env)));
        signal::map(env, &fields)
    };
    let listed = Authority::open(&path(dir)?).and_then(|open| open.list());
    Ok(reply(
        env,
        listed.map(|all| all.iter().map(describe).collect::<Vec<_>>()),
    ))
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct AuthorityMap<'a> {
    authority: Term<'a>,
    revoked: Term<'a>,
}

#[rustler::nif(schedule = "DirtyIo")]
fn authority_show<'a>(env: Env<'a>, dir: Term<'a>) -> NifResult<Term<'a>> {
    let shown = Authority::open(&path(dir)?).and_then(|open| {
        let revoked = ids(env, open.revocations()?.iter().map(Revocation::id));
        let fields = AuthorityMap {
            authority: id(env, open.id()),
            revoked,
        };
        Ok(fields.encode(env))
    });
    Ok(reply(env, shown))
}

#[rustler::nif(schedule = "DirtyIo")]
fn authority_tool_token<'a>(
    env: Env<'a>,
    dir: Term<'a>,
    contacts: Vec<String>,
) -> NifResult<Term<'a>> {
    let made =
        Authority::open(&path(dir)?).and_then(|open| open.create_for_tool(contacts, unix_time()));
    Ok(reply(env, made.map(|token| text(env, &token.to_text()))))
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct RevocationMap<'a> {
    id: Term<'a>,
    statement: Term<'a>,
    revoked: Term<'a>,
}

#[rustler::nif(schedule = "DirtyIo")]
fn authority_revoke<'a>(
    env: Env<'a>,
    dir: Term<'a>,
    token: Binary<'a>,
    known: Vec<String>,
    statements: Vec<Binary<'a>>,
) -> NifResult<Term<'a>> {
    let revoked = Authority::open(&path(dir)?).and_then(|open| {
        let token = KeyId::parse(&token).ok_or(TokenError::UnknownToken)?;
        if !known.contains(&token.to_string()) {
            open.check_id(token)?;
        }
        let others = statements.iter().map(|text| Statement::parse(text));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        let (one, all) = open.revoke_known(token, &others)?;
        let fields = RevocationMap {
            id: id(env, token),
            statement: text(env, &one.to_text()),
            revoked: text(env, &all.to_text()),
        };
        Ok(fields.encode(env))
    });
    Ok(reply(env, revoked))
}

/// Describes `{text, Token}`, `{file, Path}` or `{configured, Key}`.
#[rustler::nif(schedule = "DirtyIo")]
fn token_show<'a>(env: Env<'a>, source: (Atom, Term<'a>)) -> NifResult<Term<'a>> {
    let token = match source {
        (kind, text) if kind == atoms::text() => {
            Token::parse(&text.decode::<Binary<'_>>()?).map_err(Failure::from)
        }
        (kind, file) if kind == atoms::file() => Token::read(&path(file)?).map_err(Failure::from),
        (kind, key) if kind == token_atoms::configured() => {
            find_token(defined(key).map(Term::decode).transpose()?).map(|found| found.0)
        }
        _ => return Err(Error::BadArg),
    };
    let describe = |token: Token| {
        let revoked = ids(env, token.revocations().iter().map(Revocation::id));
        let mut fields = [grant_fields(env, token.grant()), token_fields(env, &token)].concat();
        fields.push((token_atoms::cluster(), cluster(env, token.cluster())));
        fields.push((token_atoms::revocations(), revoked));
        signal::map(env, &fields)
    };
    Ok(reply(env, token.map(describe)))
}

#[rustler::nif(schedule = "DirtyIo")]
fn token_open<'a>(env: Env<'a>, opts: Term<'a>) -> NifResult<Term<'a>> {
    let name: Binary<'_> = field(opts, atoms::name())?;
    let name = PeerName::parse(field(opts, atoms::client())?, name.as_slice());
    let name = name.map_err(|_| Error::BadArg)?;
    let dir = directory(opts.map_get(atoms::key_dir())?)?;
    let accept_without_token = field(opts, token_atoms::accept_without_token())?;
    let key = optional(opts, atoms::token())
        .map(Term::decode)
        .transpose()?;
    let opened = find_token(key).and_then(|(token, source, file)| {
        let settings = TokenSettings {
            token,
            file,
            name,
            accept_without_token,
            revoked: raw::getenv(c"BARREL_P2P_REVOKED").map(|value| value.to_vec()),
            dir,
        };
        let previous = LAST.lock().clone();
        let trust = Arc::new(TokenTrust::open(settings, previous.as_deref())?);
        *LAST.lock() = Some(Arc::clone(&trust));
        Ok(ResourceArc::new(TokenHandle(trust, source)))
    });
    Ok(reply(env, opened))
}

#[rustler::nif(schedule = "DirtyIo")]
fn token_check_disk<'a>(
    env: Env<'a>,
    tokens: ResourceArc<TokenHandle>,
    dir: Term<'a>,
) -> NifResult<Term<'a>> {
    Ok(reply_ok(env, tokens.0.check_disk(&path(dir)?)))
}

#[rustler::nif(schedule = "DirtyIo")]
fn token_use_disk<'a>(
    env: Env<'a>,
    tokens: ResourceArc<TokenHandle>,
    dir: Term<'a>,
) -> NifResult<Term<'a>> {
    Ok(reply_ok(env, tokens.0.use_disk(&path(dir)?)))
}

#[rustler::nif]
fn token_cookie<'a>(env: Env<'a>, tokens: ResourceArc<TokenHandle>) -> Term<'a> {
    text(env, tokens.0.token().cookie())
}

#[rustler::nif]
fn token_status<'a>(env: Env<'a>, tokens: ResourceArc<TokenHandle>) -> Term<'a> {
    let TokenHandle(trust, source) = &*tokens;
    let (token, status) = (trust.token(), trust.status());
    let source = match trust.file() {
        Some(file) => (source, text(env, &file.to_string_lossy())).encode(env),
        None => source.encode(env),
    };
    let or_undefined = |term: Option<Term<'a>>| term.unwrap_or(atoms::undefined().encode(env));
    let cause = |error: Option<String>| or_undefined(error.map(|error| text(env, &error)));
    let refused_as = status
        .refused_as
        .map(|code| signal::atom(env, code).encode(env));
    let mut fields = token_fields(env, &token);
    fields.extend(affiliation_fields(env, &trust.affiliation()));
    fields.extend([
        (
            token_atoms::disk(),
            or_undefined(status.disk.map(|used| disk(env, used))),
        ),
        (token_atoms::grant(), grant(env, token.grant())),
        (token_atoms::source(), source),
        (
            token_atoms::accept_without_token(),
            trust.accepts_without_token().encode(env),
        ),
        (token_atoms::revoked(), ids(env, status.revoked)),
        (
            token_atoms::only_in_memory(),
            ids(env, status.only_in_memory),
        ),
        (token_atoms::store_error(), cause(status.store_error)),
        (token_atoms::file_error(), cause(status.file_error)),
        (token_atoms::refused_as(), or_undefined(refused_as)),
    ]);
    signal::map(env, &fields)
}

#[rustler::nif(schedule = "DirtyIo")]
fn token_clients<'a>(env: Env<'a>, tokens: ResourceArc<TokenHandle>) -> Vec<Term<'a>> {
    let describe = |used: &ClientUse| {
        let address = text(env, &used.address.to_string());
        (grant(env, &used.grant), used.time, address).encode(env)
    };
    tokens
        .0
        .clients()
        .last_uses()
        .iter()
        .map(describe)
        .collect()
}

#[rustler::nif(schedule = "DirtyIo")]
fn token_statements<'a>(env: Env<'a>, tokens: ResourceArc<TokenHandle>) -> Vec<Term<'a>> {
    let describe = |one: Revocation| {
        let statement = Statement {
            authority: tokens.0.authority(),
            revocations: vec![one],
        };
        (id(env, one.id()), text(env, &statement.to_text())).encode(env)
    };
    tokens
        .0
        .revocations_after(0)
        .into_iter()
        .map(describe)
        .collect()
}

#[rustler::nif(schedule = "DirtyIo")]
fn token_statement_ids<'a>(env: Env<'a>, text: Binary<'a>) -> Term<'a> {
    let describe = |parsed: Statement| ids(env, parsed.revocations.iter().map(Revocation::id));
    reply(env, Statement::parse(&text).map(describe))
}

/// Applies a statement, and returns its ids after the attempt to store them.
#[rustler::nif(schedule = "DirtyIo")]
fn token_revoke<'a>(env: Env<'a>, tokens: ResourceArc<TokenHandle>, text: Binary<'a>) -> Term<'a> {
    let applied = Statement::parse(&text).and_then(|statement| {
        tokens.0.apply(&statement)?;
        tokens.0.store_revocations();
        Ok(ids(env, statement.revocations.iter().map(Revocation::id)))
    });
    reply(env, applied)
}
