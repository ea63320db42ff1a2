//! The times of a cron expression in a time zone. The crate reads no clock.
//!
//! Daylight saving skips and repeats local times. An expression that matches every hour runs in
//! each hour that passes. Any other names times of the day, and each of them runs once: a skipped
//! time when the clocks change, and a repeated time at its first occurrence.
#![forbid(unsafe_code)]

use croner::parser::CronParser;
use croner::{Cron, CronError};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};

#[cfg(test)]
mod tests;

/// Enough to list every value of every field.
const MAX_TEXT_BYTES: usize = 1024;

/// Why a schedule has no times.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is no cron expression.
    #[error("{0}")]
    Syntax(String),
    /// The expression names a day that does not exist, such as 30 February.
    #[error("no date matches the expression")]
    NeverMatches,
    /// Neither the system nor the library has the zone.
    #[error("unknown time zone; use a name such as Europe/Paris")]
    UnknownZone,
    /// The given time is outside the calendar.
    #[error("the time is out of range")]
    OutOfRange,
}

impl From<jiff::Error> for Error {
    fn from(_: jiff::Error) -> Self {
        Self::OutOfRange
    }
}

impl From<CronError> for Error {
    fn from(error: CronError) -> Self {
        match error {
            CronError::TimeSearchLimitExceeded => Self::NeverMatches,
            CronError::InvalidDate | CronError::InvalidTime => Self::OutOfRange,
            other => Self::Syntax(other.to_string()),
        }
    }
}

/// A cron expression with its time zone.
#[derive(Debug)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

impl Schedule {
    /// Parses an expression. May read the zone files of the system.
    pub fn new(text: &str, zone: &str) -> Result<Self, Error> {
        let cron = parse(text)?;
        let zone = match zone {
            "UTC" => TimeZone::UTC,
            name => find_zone(jiff::tz::db(), name)?,
        };
        Ok(Self { cron, zone })
    }

    /// Returns the last time up to `now_ms` and the first after it, in milliseconds since 1970.
    pub fn times_around(&self, now_ms: i64) -> Result<(i64, i64), Error> {
        let now = Timestamp::from_second(now_ms.div_euclid(1000))?;
        let is_hourly = (0..24).all(|hour| self.cron.pattern.hour_match(hour) == Ok(true));
        let (last, next) = if is_hourly {
            let now = now.to_zoned_datetime(self.zone.clone());
            let last = self.cron.find_previous_occurrence(&now, true)?;
            let next = self.cron.find_next_occurrence(&now, false)?;
            (last.timestamp(), next.timestamp())
        } else {
            self.times_of_day_around(now)?
        };
        Ok((last.as_millisecond(), next.as_millisecond()))
    }

    /// Searches in local time, because `croner` drops a skipped time if the gap ends on another day.
    fn times_of_day_around(&self, now: Timestamp) -> Result<(Timestamp, Timestamp), Error> {
        let mut next = self
            .cron
            .find_next_occurrence(&self.zone.to_datetime(now), false)?;
        // Passes at most the times of a repeated hour.
        while self.resolve(next)? <= now {
            next = self.cron.find_next_occurrence(&next, false)?;
        }
        let last = self.cron.find_previous_occurrence(&next, false)?;
        Ok((self.resolve(last)?, self.resolve(next)?))
    }

    /// Returns the first instant at which the clocks show `local` or a later time.
    fn resolve(&self, local: DateTime) -> Result<Timestamp, Error> {
        let candidates = self.zone.to_ambiguous_timestamp(local);
        let is_skipped = matches!(candidates.offset(), AmbiguousOffset::Gap { .. });
        let earlier = candidates.earlier()?;
        if !is_skipped {
            return Ok(earlier);
        }
        let change = self
            .zone
            .following(earlier)
            .next()
            .ok_or(Error::OutOfRange)?;
        Ok(change.timestamp())
    }
}

fn parse(text: &str) -> Result<Cron, Error> {
    if text.len() > MAX_TEXT_BYTES || !text.is_ascii() {
        return Err(Error::Syntax(format!(
            "expected at most {MAX_TEXT_BYTES} ASCII characters"
        )));
    }
    // A seventh field would name years, and a worker could not start after the last of them.
    match text.split_whitespace().count() {
        5 | 6 => {}
        1 if text.contains('@') => {}
        count => {
            return Err(Error::Syntax(format!(
                "expected 5 fields (minute, hour, day, month, weekday), found {count}"
            )));
        }
    }
    let parser = CronParser::builder().sloppy_ranges(true).build();
    parser
        .parse(text)
        .map_err(|error| find_bad_field(&parser, text).unwrap_or_else(|| error.into()))
}

/// Parses each field alone, because the errors of `croner` name none.
fn find_bad_field(parser: &CronParser, text: &str) -> Option<Error> {
    let names = ["second", "minute", "hour", "day", "month", "weekday"];
    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() == 1 {
        return None;
    }
    let first = names.len() - fields.len();
    (first..).zip(fields).find_map(|(index, field)| {
        let mut alone = ["*"; 6];
        alone[index] = field;
        let error = parser.parse(&alone.join(" ")).err()?;
        let name = names[index];
        let hint = if field.contains('-') {
            " A range must ascend, as in 22-23,0-6."
        } else {
            ""
        };
        Some(Error::Syntax(format!(
            "the {name} {field} is invalid. {error}{hint}"
        )))
    })
}

/// Prefers the files of the system, which get updates. A slim image has none, or only some.
fn find_zone(system: &TimeZoneDatabase, name: &str) -> Result<TimeZone, Error> {
    match system
        .get(name)
        .or_else(|_| TimeZoneDatabase::bundled().get(name))
    {
        Ok(zone) if !zone.is_unknown() => Ok(zone),
        _ => Err(Error::UnknownZone),
    }
}
