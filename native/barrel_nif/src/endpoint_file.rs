//! Endpoint files: the functions `lease_*`.

use barrel_quic::endpoint_file::{self, EndpointFile, EndpointFileError, Renewal};
use barrel_quic::identity::name::NodeName;
use parking_lot::Mutex;
use rustler::{Atom, Binary, Encoder, Env, Error, NifResult, Resource, ResourceArc, Term};

use crate::args::path;
use crate::signal::{atoms, failure, text};

/// Handle of a published endpoint file.
pub(crate) struct EndpointFileHandle {
    /// Guards the file until it is released.
    file: Mutex<Option<EndpointFile>>,
}

#[rustler::resource_impl]
impl Resource for EndpointFileHandle {}

fn file_error<'a>(env: Env<'a>, error: &EndpointFileError) -> Term<'a> {
    match error {
        EndpointFileError::DuplicateName { .. } => {
            (atoms::error(), atoms::duplicate_name()).encode(env)
        }
        EndpointFileError::NotFound => (atoms::error(), atoms::not_found()).encode(env),
        EndpointFileError::Stale { .. } => (atoms::error(), atoms::stale()).encode(env),
        other => failure(env, other.code(), &other.to_string()),
    }
}

#[rustler::nif(schedule = "DirtyIo")]
fn lease_publish<'a>(
    env: Env<'a>,
    dir: Term<'a>,
    name: Binary<'a>,
    host: Binary<'a>,
    port: u16,
) -> NifResult<Term<'a>> {
    let name = NodeName::parse(name.as_slice()).map_err(|_| Error::BadArg)?;
    let host = std::str::from_utf8(host.as_slice()).map_err(|_| Error::BadArg)?;
    Ok(
        match endpoint_file::publish(&path(dir)?, &name, host, port) {
            Ok(published) => (
                atoms::ok(),
                ResourceArc::new(EndpointFileHandle {
                    file: Mutex::new(Some(published)),
                }),
            )
                .encode(env),
            Err(error) => file_error(env, &error),
        },
    )
}

#[rustler::nif(schedule = "DirtyIo")]
fn lease_renew<'a>(env: Env<'a>, handle: ResourceArc<EndpointFileHandle>) -> Term<'a> {
    match handle.file.lock().as_mut().map(EndpointFile::renew) {
        Some(Ok(Renewal::Intact)) => (atoms::ok(), atoms::intact()).encode(env),
        Some(Ok(Renewal::Restored)) => (atoms::ok(), atoms::restored()).encode(env),
        Some(Err(error)) => file_error(env, &error),
        None => (atoms::error(), atoms::released()).encode(env),
    }
}

#[rustler::nif(schedule = "DirtyIo")]
fn lease_release(handle: ResourceArc<EndpointFileHandle>) -> Atom {
    let held = handle.file.lock().take();
    if let Some(held) = held {
        held.release();
    }
    atoms::ok()
}

#[rustler::nif(schedule = "DirtyIo")]
fn lease_lookup<'a>(env: Env<'a>, dir: Term<'a>, name: Binary<'a>) -> NifResult<Term<'a>> {
    let Ok(name) = NodeName::parse(name.as_slice()) else {
        return Ok((atoms::error(), atoms::not_found()).encode(env));
    };
    Ok(match endpoint_file::lookup(&path(dir)?, &name) {
        Ok((host, port)) => (atoms::ok(), text(env, &host), port).encode(env),
        Err(error) => file_error(env, &error),
    })
}

#[rustler::nif(schedule = "DirtyIo")]
fn lease_list<'a>(env: Env<'a>, dir: Term<'a>) -> NifResult<Term<'a>> {
    Ok(match endpoint_file::list(&path(dir)?) {
        Ok(live_nodes) => {
            let live_nodes: Vec<Term<'a>> = live_nodes
                .iter()
                .map(|one| {
                    (text(env, one.name.as_str()), text(env, &one.host), one.port).encode(env)
                })
                .collect();
            (atoms::ok(), live_nodes).encode(env)
        }
        Err(error) => file_error(env, &error),
    })
}
