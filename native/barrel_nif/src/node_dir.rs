//! The directory of a node: the functions `node_dir_*`.

use std::time::UNIX_EPOCH;

use barrel_gossip::node_dir::{self, Settings, Unused};
use barrel_node::Topic;
use barrel_quic::identity::name::NodeName;
use rustler::{Binary, Encoder, Env, Error, NifResult, Term};

use crate::args::path;
use crate::signal::{atoms, failure, text};

#[rustler::nif(schedule = "DirtyIo")]
fn node_dir_open<'a>(
    env: Env<'a>,
    dir: Term<'a>,
    data_dir: Term<'a>,
    name: Binary<'a>,
    owns_key: bool,
    is_pinned: bool,
) -> NifResult<Term<'a>> {
    let settings = Settings {
        dir: &path(dir)?,
        data_dir: &path(data_dir)?,
        name: &NodeName::parse(name.as_slice()).map_err(|_| Error::BadArg)?,
        owns_key,
        is_pinned,
    };
    let opened = match node_dir::open(settings) {
        Ok(opened) => opened,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    let undefined = atoms::undefined().encode(env);
    let (source, former) = (opened.moved_from, opened.former_name);
    let source = source.map_or(undefined, |dir| text(env, &dir.to_string_lossy()));
    let former = former.map_or(undefined, |name| text(env, name.as_str()));
    Ok((atoms::ok(), source, former).encode(env))
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_dir_unused<'a>(
    env: Env<'a>,
    parents: Vec<Term<'a>>,
    own: Term<'a>,
    ignored_map: u64,
) -> NifResult<Vec<(Term<'a>, bool, bool)>> {
    let parents: Vec<_> = parents.into_iter().map(path).collect::<NifResult<_>>()?;
    let found = node_dir::find_unused(&parents, &path(own)?, Topic(ignored_map));
    let describe = |unused: &Unused| {
        let dir = text(env, &unused.dir.to_string_lossy());
        (dir, unused.is_node_dir, unused.has_entries)
    };
    Ok(found.iter().map(describe).collect())
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_dir_has_entries(dir: Term<'_>, map: u64) -> NifResult<bool> {
    Ok(node_dir::has_entries(&path(dir)?, Topic(map)))
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_dir_record_origin<'a>(env: Env<'a>, dir: Term<'a>) -> NifResult<Term<'a>> {
    Ok(match node_dir::record_origin(&path(dir)?) {
        Ok(()) => atoms::ok().encode(env),
        Err(fault) => failure(env, fault.code(), &fault.to_string()),
    })
}

/// Returns when a file was created, which Erlang cannot read and no copy keeps.
#[rustler::nif(schedule = "DirtyIo")]
fn node_dir_birth<'a>(env: Env<'a>, file: Term<'a>) -> NifResult<Term<'a>> {
    let created = std::fs::metadata(path(file)?).and_then(|metadata| metadata.created());
    let since_epoch = created
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(match since_epoch {
        Some(time) => (time.as_secs(), time.subsec_nanos()).encode(env),
        None => atoms::undefined().encode(env),
    })
}
