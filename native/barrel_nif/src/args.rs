//! Decoders for arguments and option maps. A malformed term is `badarg`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use rustler::{Atom, Binary, Decoder, Error, NifResult, Term};

use crate::signal::{self, atoms};

pub(crate) fn field<'a, T: Decoder<'a>>(opts: Term<'a>, key: Atom) -> NifResult<T> {
    opts.map_get(key)?.decode()
}

/// Returns `None` if the key is missing or its value is `undefined`.
pub(crate) fn optional(opts: Term<'_>, key: Atom) -> Option<Term<'_>> {
    opts.map_get(key).ok().and_then(defined)
}

pub(crate) fn millis(opts: Term<'_>, key: Atom) -> NifResult<Duration> {
    Ok(Duration::from_millis(field(opts, key)?))
}

/// Decodes a directory from a UTF-8 binary, or `None` from `undefined`.
pub(crate) fn directory(term: Term<'_>) -> NifResult<Option<PathBuf>> {
    defined(term).map(path).transpose()
}

/// Returns `None` for `undefined`.
pub(crate) fn defined(term: Term<'_>) -> Option<Term<'_>> {
    let atom = term.decode::<Atom>();
    (atom.ok() != Some(atoms::undefined())).then_some(term)
}

/// Decodes a path from a UTF-8 binary.
pub(crate) fn path(term: Term<'_>) -> NifResult<PathBuf> {
    let binary: Binary<'_> = term.decode()?;
    let text = std::str::from_utf8(binary.as_slice()).map_err(|_| Error::BadArg)?;
    if text.is_empty() || text.contains('\0') {
        return Err(Error::BadArg);
    }
    Ok(PathBuf::from(text))
}

/// `[{Ip, Port}]`.
pub(crate) struct Addresses(pub(crate) Vec<SocketAddr>);

impl<'a> Decoder<'a> for Addresses {
    fn decode(term: Term<'a>) -> NifResult<Self> {
        let list: Vec<Term<'a>> = term.decode()?;
        let addresses = list.into_iter().map(signal::parse_socket_address);
        addresses.collect::<NifResult<_>>().map(Self)
    }
}
