//! The trust store: the functions `trust_*`.

use std::sync::Arc;

use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::{NodeName, PeerName};
use barrel_quic::identity::trust::{Mode, Origin, PinError, TrustStore};
use rustler::{Atom, Binary, Encoder, Env, Error, NifResult, Resource, ResourceArc, Term};

use crate::args::directory;
use crate::signal::{self, atoms, failure, text};

/// Atoms that only this module uses.
mod trust_atoms {
    rustler::atoms! { placed, is_fingerprint }
}

/// Handle of a trust store.
pub(crate) struct TrustHandle(Arc<TrustStore>);

#[rustler::resource_impl]
impl Resource for TrustHandle {}

impl TrustHandle {
    pub(crate) fn store(&self) -> &Arc<TrustStore> {
        &self.0
    }
}

fn mode(atom: Atom) -> NifResult<Mode> {
    [
        (atoms::tofu(), Mode::Tofu),
        (atoms::strict(), Mode::Strict),
        (atoms::strict_vouched(), Mode::StrictVouched),
        (atoms::off(), Mode::Off),
    ]
    .into_iter()
    .find(|(name, _)| *name == atom)
    .map(|(_, mode)| mode)
    .ok_or(Error::BadArg)
}

/// A public key from its 32 bytes.
pub(crate) fn public_key(binary: &Binary<'_>) -> NifResult<PublicKey> {
    binary
        .as_slice()
        .try_into()
        .map(PublicKey)
        .map_err(|_| Error::BadArg)
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_open<'a>(
    env: Env<'a>,
    dir: Term<'a>,
    mode_atom: Atom,
    max_pins: usize,
) -> NifResult<Term<'a>> {
    let dir = directory(dir)?;
    Ok(
        match TrustStore::shared(dir.as_deref(), mode(mode_atom)?, max_pins) {
            Ok(store) => (atoms::ok(), ResourceArc::new(TrustHandle(store))).encode(env),
            Err(fault) => failure(env, fault.code(), &fault.to_string()),
        },
    )
}

#[rustler::nif]
fn trust_set_mode(trust: ResourceArc<TrustHandle>, mode_atom: Atom) -> NifResult<Atom> {
    trust.0.set_mode(mode(mode_atom)?);
    Ok(atoms::ok())
}

#[rustler::nif]
fn trust_mode(trust: ResourceArc<TrustHandle>) -> Atom {
    match trust.0.mode() {
        Mode::Tofu => atoms::tofu(),
        Mode::Strict | Mode::StrictVouched => atoms::strict(),
        Mode::Off => atoms::off(),
    }
}

/// Parses a node name, or returns the term `{error, {parse_name, Text}}`.
fn parse_name<'a>(env: Env<'a>, name: &Binary<'a>) -> Result<NodeName, Term<'a>> {
    NodeName::parse(name.as_slice()).map_err(|error| failure(env, "bad_name", &error.to_string()))
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_lookup<'a>(env: Env<'a>, trust: ResourceArc<TrustHandle>, name: Binary<'a>) -> Term<'a> {
    let node = match parse_name(env, &name) {
        Ok(node) => node,
        Err(error) => return error,
    };
    match trust.0.lookup(&node) {
        Ok(Some(key)) => (atoms::ok(), signal::binary(env, &key.0)).encode(env),
        Ok(None) => (atoms::error(), atoms::not_found()).encode(env),
        Err(fault) => failure(env, fault.code(), &fault.to_string()),
    }
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_store<'a>(
    env: Env<'a>,
    trust: ResourceArc<TrustHandle>,
    name: Binary<'a>,
    key: Binary<'a>,
    how: Atom,
) -> NifResult<Term<'a>> {
    let key = public_key(&key)?;
    let node = match parse_name(env, &name) {
        Ok(node) => node,
        Err(error) => return Ok(error),
    };
    let stored = if how == atoms::new() {
        trust.0.pin(&node, &key)
    } else if how == atoms::replace() {
        trust.0.replace(&node, &key)
    } else {
        return Err(Error::BadArg);
    };
    Ok(match stored {
        Ok(()) => atoms::ok().encode(env),
        Err(PinError::Storage(fault)) => failure(env, fault.code(), &fault.to_string()),
        Err(PinError::Fingerprint { of }) => (
            atoms::error(),
            (trust_atoms::is_fingerprint(), signal::binary(env, &of.0)),
        )
            .encode(env),
        Err(error) => (atoms::error(), signal::atom(env, error.code())).encode(env),
    })
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_delete<'a>(env: Env<'a>, trust: ResourceArc<TrustHandle>, name: Binary<'a>) -> Term<'a> {
    let node = match parse_name(env, &name) {
        Ok(node) => node,
        Err(error) => return error,
    };
    match trust.0.delete(&node) {
        Ok(()) => atoms::ok().encode(env),
        Err(fault) => failure(env, fault.code(), &fault.to_string()),
    }
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_check(
    trust: ResourceArc<TrustHandle>,
    name: Binary<'_>,
    key: Binary<'_>,
) -> NifResult<bool> {
    let key = public_key(&key)?;
    let Ok(node) = NodeName::parse(name.as_slice()) else {
        return Ok(false);
    };
    Ok(trust.0.check(&PeerName::Member(node), &key).is_ok())
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct PinMap<'a> {
    name: Term<'a>,
    client: bool,
    key: Term<'a>,
    fingerprint: Term<'a>,
    added_at: u64,
    last_seen: Term<'a>,
    origin: Term<'a>,
    written: bool,
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_list<'a>(env: Env<'a>, trust: ResourceArc<TrustHandle>) -> Term<'a> {
    let listing = match trust.0.list() {
        Ok(listing) => listing,
        Err(fault) => return failure(env, fault.code(), &fault.to_string()),
    };
    for skipped in &listing.skipped {
        tracing::warn!(file = %skipped.path.display(), cause = %skipped.why, "a file in the trust store is no key");
    }
    let keys: Vec<Term<'a>> = listing
        .trusted
        .iter()
        .map(|trusted| {
            PinMap {
                name: text(env, &trusted.name),
                client: trusted.client,
                key: signal::binary(env, &trusted.key.0),
                fingerprint: text(env, &trusted.key.fingerprint()),
                added_at: trusted.added_at_secs,
                last_seen: optional(env, trusted.last_seen_secs),
                origin: match trusted.origin {
                    Origin::Tofu => atoms::tofu().encode(env),
                    Origin::Placed => trust_atoms::placed().encode(env),
                },
                written: trusted.written,
            }
            .encode(env)
        })
        .collect();
    (atoms::ok(), keys).encode(env)
}

fn optional<'a>(env: Env<'a>, seconds: Option<u64>) -> Term<'a> {
    match seconds {
        Some(seconds) => seconds.encode(env),
        None => atoms::undefined().encode(env),
    }
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct RefusedKeyMap<'a> {
    name: Term<'a>,
    client: bool,
    key: Term<'a>,
    refused_at: u64,
}

#[rustler::nif]
fn trust_refused<'a>(env: Env<'a>, trust: ResourceArc<TrustHandle>) -> Vec<Term<'a>> {
    let refused = trust.0.refused().into_iter();
    let entry = |refused: barrel_quic::identity::trust::RefusedKey| {
        RefusedKeyMap {
            name: text(env, &refused.name.to_string()),
            client: refused.name.is_client(),
            key: signal::binary(env, &refused.key.0),
            refused_at: refused.at_secs,
        }
        .encode(env)
    };
    refused.map(entry).collect()
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct PinCounts {
    pins: usize,
    held: usize,
    max_pins: usize,
}

#[rustler::nif(schedule = "DirtyIo")]
fn trust_counts<'a>(env: Env<'a>, trust: ResourceArc<TrustHandle>) -> Term<'a> {
    match trust.0.counts() {
        Ok(counts) => {
            let counts = PinCounts {
                pins: counts.pins,
                held: counts.held,
                max_pins: counts.max_pins,
            };
            (atoms::ok(), counts.encode(env)).encode(env)
        }
        Err(fault) => failure(env, fault.code(), &fault.to_string()),
    }
}

/// Records that these nodes were seen now. Invalid names are ignored.
#[rustler::nif(schedule = "DirtyIo")]
fn trust_mark_seen<'a>(
    env: Env<'a>,
    trust: ResourceArc<TrustHandle>,
    names: Vec<Binary<'a>>,
) -> Term<'a> {
    let names = names.iter().map(|name| NodeName::parse(name.as_slice()));
    let names: Vec<NodeName> = names.filter_map(Result::ok).collect();
    match trust.0.mark_seen(&names) {
        Ok(()) => atoms::ok().encode(env),
        Err(fault) => failure(env, fault.code(), &fault.to_string()),
    }
}
