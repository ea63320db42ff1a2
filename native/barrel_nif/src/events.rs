//! Encodes gossip events as terms.

use barrel_gossip::persist::{Denial, DiskError};
use barrel_gossip::{Answer, MapLimit, MemberInfo, Notification, Sign, WriteFailure};
use barrel_node::{
    Contact, CopiesError, DamagedKeys, Event, ForgetError, Limit, Mode, Progress, RemovalCause,
    Standing, WriteError,
};
use barrel_quic::seam::OpenError;
use rustler::{Atom, Encoder, Env, Term};

use crate::signal::{self, atom, atoms, binary, text};

/// Encodes an event as one element of the list that `gossip_take/2` returns.
pub(crate) fn encode<'a>(env: Env<'a>, item: &Notification) -> Term<'a> {
    match item {
        Notification::RefusedAsExpired => atom(env, "refused_as_expired").encode(env),
        Notification::Restarted => atoms::restarted().encode(env),
        Notification::Event { event, name, error } => {
            self::event(env, event, name.as_deref(), error.as_ref())
        }
        Notification::Member { name, info } => member(env, name, info.as_ref()),
        Notification::Sign { run, sign } => {
            let sign = match sign {
                Sign::Life => "life",
                Sign::Vacancy => "vacancy",
                Sign::ClosedPort => "closed_port",
            };
            let run = (text(env, run.name.as_str()), run.incarnation);
            (atom(env, "sign"), atom(env, sign), run).encode(env)
        }
        Notification::Written { id, result } => {
            let result = match result {
                Ok(()) => atoms::ok().encode(env),
                Err(refused) => (atoms::error(), self::request_error(env, refused)).encode(env),
            };
            (atoms::written(), id, result).encode(env)
        }
        Notification::EditsApplied { map, number } => {
            (atom(env, "map_edited"), map.0, number).encode(env)
        }
        Notification::Disk(state) => (atoms::disk(), disk_state(env, state)).encode(env),
        Notification::MapUnread { map, cause } => {
            (atoms::map_unread(), map.0, text(env, cause)).encode(env)
        }
        Notification::MapRead(map) => (atoms::map_read(), map.0).encode(env),
        Notification::MapLimits { map, limits } => {
            let limits: Vec<_> = limits.iter().map(|limit| map_limit(env, *limit)).collect();
            (atom(env, "map_limits"), map.0, limits).encode(env)
        }
        Notification::Page {
            id,
            pairs,
            has_more,
        } => {
            let pairs = pairs
                .iter()
                .map(|pair| (binary(env, pair.key()), binary(env, pair.value())));
            let pairs: Vec<_> = pairs.collect();
            let tag = if *has_more {
                atoms::more()
            } else {
                atoms::ok()
            };
            (atoms::written(), id, (tag, pairs)).encode(env)
        }
        Notification::Sorted { id, keys } => {
            let keys: Vec<_> = keys.iter().map(|key| binary(env, key)).collect();
            (atoms::written(), id, (atoms::sorted(), keys)).encode(env)
        }
        Notification::Answered { id, answer } => (
            atoms::written(),
            id,
            (atoms::ok(), self::answer(env, answer)),
        )
            .encode(env),
        Notification::BatchApplied { id, outcome } => {
            let (names, broadcasts) = (outcome.has_room_for_names, outcome.has_room_for_broadcasts);
            let result = (atom(env, "applied"), &outcome.refused, names, broadcasts);
            (atoms::written(), id, result).encode(env)
        }
    }
}

fn mode(env: Env, mode: Mode) -> Atom {
    match mode {
        Mode::Production => atom(env, "production"),
        Mode::Development => atom(env, "development"),
    }
}

fn answer<'a>(env: Env<'a>, answer: &Answer) -> Term<'a> {
    match answer {
        Answer::Marks(marks) => {
            let marks = marks.iter().map(|(map, mark)| (map.0, binary(env, mark)));
            marks.collect::<Vec<_>>().encode(env)
        }
        Answer::Progress(Progress::Reached) => atom(env, "reached").encode(env),
        Answer::Progress(Progress::Fetching) => atom(env, "fetching").encode(env),
        Answer::Progress(Progress::Waiting) => atom(env, "waiting").encode(env),
        Answer::Progress(Progress::Refused(_)) => atom(env, "refused").encode(env),
        Answer::Progress(Progress::NoReplica) => atom(env, "no_replica").encode(env),
        Answer::Progress(Progress::SourceLost) => atom(env, "source_lost").encode(env),
        Answer::Progress(Progress::CutOff) => atom(env, "cut_off").encode(env),
        Answer::Stamped(Some((stamp, value))) => (stamp, binary(env, value)).encode(env),
        Answer::Stamped(None) => atom(env, "none").encode(env),
        Answer::Names(names) => {
            let names = names.iter().map(|name| text(env, name));
            names.collect::<Vec<_>>().encode(env)
        }
    }
}

fn map_limit(env: Env<'_>, limit: MapLimit) -> Atom {
    let name = match limit {
        MapLimit::Refused(Limit::Full) => "full",
        MapLimit::Refused(Limit::Logs) => "logs",
        MapLimit::Refused(Limit::ClockAhead) => "clock_ahead",
        MapLimit::Refused(Limit::SlowReset) => "slow_sync",
        MapLimit::Registry => "registry",
        MapLimit::Removals => "removals",
        MapLimit::MissedRemovals => "missed_removals",
    };
    atom(env, name)
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct DiskErrorMap<'a> {
    denied: Atom,
    text: Term<'a>,
    file: Term<'a>,
    remedy: Term<'a>,
}

fn disk_state<'a>(env: Env<'a>, state: &Result<(), DiskError>) -> Term<'a> {
    let Err(error) = state else {
        return atoms::ok().encode(env);
    };
    let path = error.path().as_os_str().as_encoded_bytes();
    let denied = match error {
        DiskError::Denied { denial, .. } => match denial {
            Denial::ReadOnly => "read_only",
            Denial::Permission => "permission",
        },
        _ => "false",
    };
    let details = DiskErrorMap {
        denied: atom(env, denied),
        text: text(env, &error.to_string()),
        file: binary(env, path),
        remedy: text(env, error.remedy()),
    }
    .encode(env);
    (atoms::error(), details).encode(env)
}

fn request_error<'a>(env: Env<'a>, refused: &WriteFailure) -> Term<'a> {
    match refused {
        WriteFailure::Write(error) => write_error(env, *error).encode(env),
        WriteFailure::Member(ForgetError::Unknown) => atom(env, "not_found").encode(env),
        WriteFailure::Member(ForgetError::Up) => atom(env, "up").encode(env),
        WriteFailure::Busy => atoms::busy().encode(env),
        WriteFailure::Disk(cause) => (atoms::disk(), text(env, cause)).encode(env),
    }
}

fn write_error(env: Env<'_>, error: WriteError) -> Atom {
    atom(
        env,
        match error {
            WriteError::TooLarge => "too_large",
            WriteError::Full => "full",
            WriteError::Reserved => "reserved",
            WriteError::NoSuchMap => "no_such_map",
        },
    )
}

/// Encodes an event of the gossip node. Events that Erlang does not act on become `{info, Text}`
/// for the log.
fn event<'a>(
    env: Env<'a>,
    event: &Event,
    name: Option<&str>,
    error: Option<&OpenError>,
) -> Term<'a> {
    let name = text(env, name.unwrap_or_default());
    match event {
        Event::Joined => atoms::joined().encode(env),
        Event::Left => atoms::left().encode(env),
        Event::NameLost { .. } => atom(env, "name_lost").encode(env),
        Event::ContactJoined(contact) => {
            (atoms::contact_joined(), binary(env, contact)).encode(env)
        }
        Event::JoinFailed(contact) => {
            let contact = match contact {
                Contact::Seed(seed) => binary(env, seed),
                Contact::Peer(_) => name,
            };
            let reason = match error {
                Some(error) => signal::open_error(env, error),
                None => atoms::timeout().encode(env),
            };
            (atoms::join_failed(), contact, reason).encode(env)
        }
        Event::ContactLeft(_) => (atoms::join_failed(), name, atoms::left()).encode(env),
        Event::ContactOlder(contact) => {
            let reason = signal::open_error(env, &OpenError::OlderRelease);
            (atoms::join_failed(), binary(env, contact), reason).encode(env)
        }
        Event::ContactInOtherMode(contact, mode) => {
            let reason = (atom(env, "mode"), self::mode(env, *mode));
            (atoms::join_failed(), binary(env, contact), reason).encode(env)
        }
        Event::OtherMode { name, mode } => (
            atom(env, "other_mode"),
            text(env, name),
            self::mode(env, *mode),
        )
            .encode(env),
        Event::OlderNode { name, standing } => {
            let standing = match standing {
                Some(Standing::Member) => "member",
                Some(Standing::Stranger) => "stranger",
                None => "gone",
            };
            let tag = atom(env, "older_node");
            (tag, text(env, name), atom(env, standing)).encode(env)
        }
        Event::Questioned(_) | Event::Vacancy { .. } => (atoms::questioned(), name).encode(env),
        Event::ClosedPort { incarnation, .. } => {
            (atoms::reported_dead(), name, incarnation).encode(env)
        }
        Event::PeerUp(_) => (atoms::peer_up(), name).encode(env),
        Event::PeerDown { reason, .. } => {
            (atoms::peer_down(), name, down_reason(env, *reason)).encode(env)
        }
        Event::NodeUp { name, .. } => (atoms::node_up(), text(env, name)).encode(env),
        Event::NodeDown { name, left, .. } => {
            let reason = if *left {
                atoms::left()
            } else {
                atoms::unreachable_()
            };
            (atoms::node_down(), text(env, name), reason).encode(env)
        }
        Event::Partitioned(is) => (atoms::partitioned(), is).encode(env),
        Event::ServiceUp { pair, .. } => {
            let (key, value) = (binary(env, pair.key()), binary(env, pair.value()));
            (atoms::service_up(), name, key, value).encode(env)
        }
        Event::ServiceDown { pair, gone, .. } => {
            let (key, value) = (binary(env, pair.key()), binary(env, pair.value()));
            (
                atoms::service_down(),
                name,
                key,
                value,
                service_down_reason(env, *gone),
            )
                .encode(env)
        }
        Event::EntryUp { origin, pair } => {
            let (key, value) = (binary(env, pair.key()), binary(env, pair.value()));
            (atoms::entry_up(), binary(env, &origin.0), name, key, value).encode(env)
        }
        Event::EntryDown { origin, pair } => {
            let key = binary(env, pair.key());
            (atoms::entry_down(), binary(env, &origin.0), name, key).encode(env)
        }
        Event::InternalBroadcast(body) => {
            (atoms::internal_broadcast(), binary(env, body)).encode(env)
        }
        Event::Refused(_) => atom(env, "limit_reached").encode(env),
        Event::ServicesReset => atoms::services_reset().encode(env),
        Event::ServicesComplete => atoms::services_complete().encode(env),
        Event::Broadcast { body, .. } => (atoms::broadcast(), binary(env, body)).encode(env),
        Event::MapPut { map, pair } => {
            let (key, value) = (binary(env, pair.key()), binary(env, pair.value()));
            (atoms::map_put(), map.0, key, value).encode(env)
        }
        Event::MapRemoved { map, key } => {
            (atoms::map_removed(), map.0, binary(env, key)).encode(env)
        }
        Event::GoalProgress(map) => (atoms::map_progress(), map.0).encode(env),
        Event::MapDamage { map, keys } => {
            let keys = match keys {
                DamagedKeys::Listed(keys) => {
                    let keys: Vec<_> = keys.iter().map(|key| binary(env, key)).collect();
                    keys.encode(env)
                }
                DamagedKeys::Unknown => atom(env, "unknown").encode(env),
            };
            (atom(env, "map_damage"), map.0, keys).encode(env)
        }
        Event::MapReady(map) => (atoms::map_ready(), map.0).encode(env),
        Event::Copied { id, result } => {
            let answer = match result {
                Ok(()) => "copied",
                Err(CopiesError::Timeout) => "timeout",
                Err(CopiesError::Busy) => "busy",
                Err(CopiesError::NoSuchMap) => "no_such_map",
                Err(CopiesError::NoEntry) => "no_entry",
                Err(CopiesError::TooFewReplicas) => "too_few_replicas",
            };
            (atoms::written(), id, (atoms::ok(), atom(env, answer))).encode(env)
        }
        other => (atoms::info(), text(env, &format!("{other:?}"))).encode(env),
    }
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct MemberMap<'a> {
    token: Term<'a>,
    key: Term<'a>,
    addresses: Vec<Term<'a>>,
    incarnation: u64,
    endpoint_incarnation: u64,
    reachable: bool,
    hidden: bool,
}

/// Encodes the directory entry of a member, or `{member_gone, Name}` if it has none.
fn member<'a>(env: Env<'a>, name: &str, info: Option<&MemberInfo>) -> Term<'a> {
    let name = text(env, name);
    let Some(info) = info else {
        return (atoms::member_gone(), name).encode(env);
    };
    let addresses = info.addresses.iter();
    let addresses: Vec<Term<'a>> = addresses
        .map(|address| signal::socket_address(env, *address))
        .collect();
    let grant = info.grant.as_ref();
    let token = grant.map_or(atoms::none().encode(env), |grant| {
        crate::token::grant(env, grant)
    });
    let details = MemberMap {
        token,
        key: binary(env, &info.key.0),
        addresses,
        incarnation: info.incarnation,
        endpoint_incarnation: info.endpoint_incarnation,
        reachable: info.reachable,
        hidden: info.hidden,
    }
    .encode(env);
    (atoms::member(), name, details).encode(env)
}

/// Maps the reason why a neighbour was lost to the atom of the public API.
fn down_reason(env: Env<'_>, reason: barrel_node::PeerDownReason) -> Atom {
    use barrel_node::PeerDownReason as Down;
    atom(
        env,
        match reason {
            Down::PeerLeft | Down::Leaving => "graceful",
            Down::LinkFailed => "nodedown",
            Down::LinkClosed | Down::Evicted | Down::Disconnected | Down::Switched => "dropped",
            Down::Forgotten => "blocked",
        },
    )
}

/// Encodes the reason why a registry entry is no longer visible.
fn service_down_reason(env: Env<'_>, gone: RemovalCause) -> Atom {
    atom(
        env,
        match gone {
            RemovalCause::Removed => "removed",
            RemovalCause::Hidden => "unreachable",
            RemovalCause::Departed => "left",
            RemovalCause::Restarted => "restarted",
            RemovalCause::Forgotten => "forgotten",
        },
    )
}
