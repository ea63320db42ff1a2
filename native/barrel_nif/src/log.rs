//! Passes `tracing` events to Erlang's logger through a bounded queue.
//!
//! Events of this project's crates are filtered by the configured level. Events of dependencies
//! pass only as warnings or errors. The queue holds [`MAX_ENTRIES`] entries. Further entries are
//! dropped and counted, and the count is logged when the queue has been emptied.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};

use barrel_quic::util::log_limit::NOTICE;
use barrel_quic::util::pool::BACKGROUND;
use parking_lot::Mutex;
use rustler::{Atom, Encoder, Env, Error, LocalPid, NifResult, Term};
use tracing_core::field::{Field, Visit};
use tracing_core::span::{Attributes, Id, Record};
use tracing_core::{Event, Interest, Level, LevelFilter, Metadata, Subscriber, callsite};

use crate::signal::{self, atoms, text};

/// Maximum number of entries that wait for Erlang.
const MAX_ENTRIES: usize = 512;

/// Maximum number of entries that one `log_drain` call returns.
const ENTRIES_PER_CALL: usize = 64;

struct Entry {
    level: Level,
    target: &'static str,
    message: String,
    fields: Vec<(&'static str, Value)>,
}

enum Value {
    Text(String),
    Number(i64),
    Flag(bool),
}

struct LogQueue {
    entries: VecDeque<Entry>,
    lost: u64,
    pid: Option<LocalPid>,
    armed: bool,
}

/// Guards the queued entries and the process to notify.
static QUEUE: Mutex<LogQueue> = Mutex::new(LogQueue {
    entries: VecDeque::new(),
    lost: 0,
    pid: None,
    armed: true,
});

/// The least severe level that is logged: 0 none, 1 error ... 5 debug.
static LEVEL: AtomicU8 = AtomicU8::new(3);

/// Installs the global `tracing` subscriber.
pub(crate) fn install() {
    // Fails if the library was loaded before. The existing subscriber then stays in use.
    let _ = tracing::subscriber::set_global_default(Bridge);
}

struct Bridge;

/// Returns the rank of an event, as in [`LEVEL`].
fn rank(metadata: &Metadata<'_>) -> u8 {
    match *metadata.level() {
        Level::ERROR => 1,
        Level::WARN => 2,
        Level::INFO if metadata.target() == NOTICE => 3,
        Level::INFO => 4,
        Level::DEBUG | Level::TRACE => 5,
    }
}

impl Subscriber for Bridge {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.enabled(metadata) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let ours = metadata.target().starts_with("barrel_");
        let level = LEVEL.load(Ordering::Relaxed);
        metadata.is_event() && rank(metadata) <= if ours { level } else { level.min(2) }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match LEVEL.load(Ordering::Relaxed) {
            0 => LevelFilter::OFF,
            1 => LevelFilter::ERROR,
            2 => LevelFilter::WARN,
            3 | 4 => LevelFilter::INFO,
            _ => LevelFilter::DEBUG,
        })
    }

    fn event(&self, event: &Event<'_>) {
        let metadata = event.metadata();
        let mut entry = Entry {
            level: *metadata.level(),
            target: metadata.target(),
            message: String::new(),
            fields: Vec::new(),
        };
        event.record(&mut entry);
        let to_notify = {
            let mut queue = QUEUE.lock();
            if queue.entries.len() >= MAX_ENTRIES {
                queue.lost += 1;
            } else {
                queue.entries.push_back(entry);
            }
            if queue.armed {
                queue.pid.inspect(|_| queue.armed = false)
            } else {
                None
            }
        };
        if let Some(pid) = to_notify {
            notify_ready(pid);
        }
    }

    // Spans are not used.
    fn new_span(&self, _span: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _span: &Id, _values: &Record<'_>) {}
    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}
    fn enter(&self, _span: &Id) {}
    fn exit(&self, _span: &Id) {}
}

/// Sends `ready` to the log process.
///
/// A scheduler inside a NIF may send only with the NIF's environment, which is not available
/// here. In that case a background thread sends the message.
fn notify_ready(pid: LocalPid) {
    let send = move || signal::send(&pid, atoms::log(), atoms::ready());
    if signal::on_native_thread() {
        send();
    } else {
        BACKGROUND.submit(send);
    }
}

impl Visit for Entry {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        if field.name() == "message" {
            self.message = text;
        } else {
            self.fields.push((field.name(), Value::Text(text)));
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields
            .push((field.name(), Value::Text(value.to_owned())));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.name(), Value::Number(value)));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((
            field.name(),
            Value::Number(i64::try_from(value).unwrap_or(i64::MAX)),
        ));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), Value::Flag(value)));
    }
}

impl Entry {
    fn encode<'a>(&self, env: Env<'a>) -> Term<'a> {
        let level = match self.level {
            Level::ERROR => atoms::error(),
            Level::WARN => atoms::warning(),
            Level::INFO if self.target == NOTICE => atoms::notice(),
            Level::INFO => atoms::info(),
            Level::DEBUG | Level::TRACE => atoms::debug(),
        };
        let fields: Vec<Term<'a>> = self
            .fields
            .iter()
            .map(|(name, value)| {
                let value = match value {
                    Value::Text(value) => text(env, value),
                    Value::Number(value) => value.encode(env),
                    Value::Flag(value) => value.encode(env),
                };
                (text(env, name), value).encode(env)
            })
            .collect();
        (
            level,
            text(env, self.target),
            text(env, &self.message),
            fields,
        )
            .encode(env)
    }
}

#[rustler::nif]
fn log_attach(env: Env<'_>, pid: LocalPid) -> Atom {
    let waiting = {
        let mut queue = QUEUE.lock();
        queue.pid = Some(pid);
        queue.armed = queue.entries.is_empty();
        !queue.armed
    };
    if waiting {
        // If the receiver is dead, the next `log_attach` replaces it.
        let _ = env.send(&pid, (atoms::barrel_p2p(), atoms::log(), atoms::ready()));
    }
    atoms::ok()
}

#[rustler::nif]
fn log_drain(env: Env<'_>) -> Vec<Term<'_>> {
    let (entries, lost) = {
        let mut queue = QUEUE.lock();
        let count = queue.entries.len().min(ENTRIES_PER_CALL);
        let entries: Vec<Entry> = queue.entries.drain(..count).collect();
        let lost = if queue.entries.is_empty() {
            std::mem::take(&mut queue.lost)
        } else {
            0
        };
        queue.armed = entries.is_empty() && lost == 0;
        (entries, lost)
    };
    let mut terms: Vec<Term<'_>> = entries.iter().map(|entry| entry.encode(env)).collect();
    if lost > 0 {
        let entry = Entry {
            level: Level::WARN,
            target: "barrel_nif",
            message: "log entries were dropped".into(),
            fields: vec![(
                "count",
                Value::Number(i64::try_from(lost).unwrap_or(i64::MAX)),
            )],
        };
        terms.push(entry.encode(env));
    }
    terms
}

#[rustler::nif]
fn log_level(level: Atom) -> NifResult<Atom> {
    let levels = [
        (atoms::none(), 0),
        (atoms::error(), 1),
        (atoms::warning(), 2),
        (atoms::notice(), 3),
        (atoms::info(), 4),
        (atoms::debug(), 5),
    ];
    let (_, rank) = levels
        .into_iter()
        .find(|(name, _)| *name == level)
        .ok_or(Error::BadArg)?;
    LEVEL.store(rank, Ordering::Relaxed);
    callsite::rebuild_interest_cache();
    Ok(atoms::ok())
}
