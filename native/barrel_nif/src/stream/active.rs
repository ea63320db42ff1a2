//! The active mode of an application stream.

use rustler::{Atom, Decoder, Encoder, Env, Error, NifResult, Term};

use crate::signal::atoms;

/// The largest `N` of `{active, N}`.
const MAX_ACTIVE_COUNT: u16 = 32767;

/// The active mode of a stream, as in `inet:setopts/2`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Active {
    Off,
    /// The stream is being handed over. No event is delivered until it has its next owner.
    Held,
    Always,
    Once,
    Count(u16),
}

impl Active {
    /// Returns true if data must be read with `stream_recv`.
    pub(super) fn is_passive(self) -> bool {
        matches!(self, Self::Off | Self::Held)
    }

    /// Returns the mode after a request for `next`. Counts add up; `None` if the sum exceeds
    /// [`MAX_ACTIVE_COUNT`].
    pub(super) fn combine(self, next: Self) -> Option<Self> {
        match (self, next) {
            (Self::Count(left), Self::Count(more)) => {
                let both = left + more;
                (both <= MAX_ACTIVE_COUNT).then_some(Self::Count(both))
            }
            _ => Some(next),
        }
    }

    /// Accounts for one data message. Returns true if it used up the count of `{active, N}`.
    pub(super) fn count_message(&mut self) -> bool {
        match self {
            Self::Off | Self::Held | Self::Always => false,
            Self::Once => {
                *self = Self::Off;
                false
            }
            Self::Count(1) => {
                *self = Self::Off;
                true
            }
            Self::Count(left) => {
                *left -= 1;
                false
            }
        }
    }
}

impl<'a> Decoder<'a> for Active {
    fn decode(term: Term<'a>) -> NifResult<Self> {
        if let Ok(always) = term.decode::<bool>() {
            return Ok(if always { Self::Always } else { Self::Off });
        }
        match term.decode::<u16>() {
            Ok(count @ 1..=MAX_ACTIVE_COUNT) => Ok(Self::Count(count)),
            Ok(_) => Err(Error::BadArg),
            Err(_) => match term.decode::<Atom>()? {
                once if once == atoms::once() => Ok(Self::Once),
                held if held == atoms::held() => Ok(Self::Held),
                _ => Err(Error::BadArg),
            },
        }
    }
}

impl Encoder for Active {
    fn encode<'a>(&self, env: Env<'a>) -> Term<'a> {
        match self {
            Self::Off | Self::Held => false.encode(env),
            Self::Always => true.encode(env),
            Self::Once => atoms::once().encode(env),
            Self::Count(left) => left.encode(env),
        }
    }
}
