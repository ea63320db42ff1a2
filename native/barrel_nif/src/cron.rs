//! The times of cron expressions: the function `cron_times`.

use barrel_cron::Schedule;

#[rustler::nif(schedule = "DirtyIo")]
fn cron_times(text: &str, zone: &str, now_ms: i64) -> Result<(i64, i64), String> {
    Schedule::new(text, zone)
        .and_then(|schedule| schedule.times_around(now_ms))
        .map_err(|error| error.to_string())
}
