use super::*;

const DAY_MS: i64 = 86_400_000;

fn ms(time: &str) -> i64 {
    time.parse::<Timestamp>().expect("a time").as_millisecond()
}

/// Uses the zones of the library, as on a system without zone files.
fn schedule(text: &str, zone: &str) -> Schedule {
    Schedule {
        cron: parse(text).expect("an expression"),
        zone: find_zone(&TimeZoneDatabase::none(), zone).expect("a zone"),
    }
}

/// Checks that the times are consecutive, as seen from 100 instants between each two.
#[track_caller]
fn assert_times(text: &str, zone: &str, times: &str) {
    let schedule = schedule(text, zone);
    let times: Vec<i64> = times.split(' ').map(ms).collect();
    for pair in times.windows(2) {
        let (last, next) = (pair[0], pair[1]);
        for step in 0..100 {
            let now = last + (next - 1 - last) * step / 99;
            assert_eq!(schedule.times_around(now), Ok((last, next)), "at {now}");
        }
    }
}

#[test]
fn a_skipped_time_runs_when_the_clocks_change() {
    assert_times(
        "30 2 * * *",
        "Europe/Paris",
        "2025-03-29T02:30+01 2025-03-30T03:00+02 2025-03-31T02:30+02",
    );
    assert_times(
        "0,30 2,3 * * *",
        "America/New_York",
        "2025-03-08T03:30-05 2025-03-09T03:00-04 2025-03-09T03:30-04",
    );
    assert_times(
        "@daily",
        "America/Santiago",
        "2025-09-06T00:00-04 2025-09-07T01:00-03 2025-09-08T00:00-03",
    );
    assert_times(
        "15 2 * * *",
        "Australia/Lord_Howe",
        "2025-10-04T02:15+10:30 2025-10-05T02:30+11 2025-10-06T02:15+11",
    );
    assert_times(
        "30 23 * * SAT",
        "America/Nuuk",
        "2025-03-22T23:30-02 2025-03-30T00:00-01 2025-04-05T23:30-01",
    );
}

#[test]
fn a_repeated_time_runs_at_its_first_occurrence() {
    assert_times(
        "30 2 * * *",
        "Europe/Paris",
        "2025-10-25T02:30+02 2025-10-26T02:30+02 2025-10-27T02:30+01",
    );
    assert_times(
        "30 1,13 * * *",
        "America/New_York",
        "2025-11-01T13:30-04 2025-11-02T01:30-04 2025-11-02T13:30-05",
    );
    assert_times(
        "45 1 * * *",
        "Australia/Lord_Howe",
        "2025-04-06T01:45+11 2025-04-07T01:45+10:30",
    );
}

#[test]
fn an_hourly_time_runs_in_each_hour_that_passes() {
    for text in ["30 * * * *", "30 0-23 * * *"] {
        assert_times(
            text,
            "Europe/Paris",
            "2025-03-30T01:30+01 2025-03-30T03:30+02",
        );
        assert_times(
            text,
            "Europe/Paris",
            "2025-10-26T01:30+02 2025-10-26T02:30+02 2025-10-26T02:30+01 2025-10-26T03:30+01",
        );
    }
}

#[test]
fn a_daily_time_has_365_runs_in_a_year() {
    for zone in [
        "Europe/Dublin",
        "America/Havana",
        "Africa/Casablanca",
        "Antarctica/Troll",
        "Pacific/Chatham",
    ] {
        for hour in [0, 1, 2, 3, 23] {
            let schedule = schedule(&format!("30 {hour} * * *"), zone);
            let next = |now| schedule.times_around(now).expect("times").1;
            let first = next(ms("2025-01-01T00:00Z"));
            let last = (0..365).fold(first, |now, _| next(now));
            assert_eq!(last - first, 365 * DAY_MS, "{hour}:30 in {zone}");
        }
    }
}

#[test]
fn leap_days_follow_the_calendar() {
    assert_times(
        "0 0 29 2 *",
        "UTC",
        "2092-02-29T00:00Z 2096-02-29T00:00Z 2104-02-29T00:00Z",
    );
    assert_times("0 0 L 2 *", "UTC", "2027-02-28T00:00Z 2028-02-29T00:00Z");
}

#[test]
fn either_the_day_or_the_weekday_must_match() {
    assert_times(
        "0 0 1 * MON",
        "UTC",
        "2025-04-28T00:00Z 2025-05-01T00:00Z 2025-05-05T00:00Z",
    );
}

#[test]
fn a_day_that_does_not_exist_never_matches() {
    for text in ["0 0 30 2 *", "* * 31 4 *"] {
        assert_eq!(
            schedule(text, "Europe/Paris").times_around(0),
            Err(Error::NeverMatches)
        );
    }
}

#[test]
fn bad_texts_and_zones_are_refused() {
    let long = format!("{}0 * * * *", "0,".repeat(MAX_TEXT_BYTES));
    for text in [
        "",
        "0 2 * *",
        "60 * * * *",
        "*/0 * * * *",
        "@reboot",
        "é * * * *",
        "0 0 0 1 1 * 2030",
        &long,
    ] {
        assert!(matches!(parse(text), Err(Error::Syntax(_))), "{text}");
    }
    for zone in ["", "Paris", "Europe", "Etc/Unknown", "../UTC", "\0"] {
        assert_eq!(
            Schedule::new("@daily", zone).err(),
            Some(Error::UnknownZone),
            "{zone}"
        );
    }
}

#[test]
fn odd_fields_and_times_give_an_error_or_times_in_order() {
    let check = |text: &str, now: i64| {
        let times =
            Schedule::new(text, "Pacific/Apia").and_then(|schedule| schedule.times_around(now));
        if let Ok((last, next)) = times {
            assert!(last <= now && now < next, "{text} at {now}");
        }
    };
    let parts = ["", "*", "0", "1", "7", "31", "65535", "L", "W", "?", "+"];
    for index in 0..6 {
        for (left, right) in parts
            .iter()
            .flat_map(|left| parts.map(|right| (left, right)))
        {
            for separator in ["", "-", "/", "#", ",", "-5/"] {
                let field = format!("{left}{separator}{right}");
                let mut fields = ["0", "0", "0", "*", "*", "*"];
                fields[index] = &field;
                check(&fields.join(" "), ms("2011-12-30T09:00Z"));
            }
        }
    }
    for now in [
        i64::MIN,
        Timestamp::MIN.as_millisecond(),
        -1,
        Timestamp::MAX.as_millisecond(),
        i64::MAX,
    ] {
        check("@daily", now);
        check("@hourly", now);
    }
}

#[test]
fn a_step_may_begin_at_a_number() {
    let schedule = Schedule::new("7/20 * * * *", "UTC").expect("a valid expression");
    assert_eq!(
        schedule.times_around(ms("2027-01-01T10:30Z")),
        Ok((ms("2027-01-01T10:27Z"), ms("2027-01-01T10:47Z")))
    );
}

#[test]
fn an_error_names_its_field() {
    for (text, field) in [
        ("0 22-6 * * *", "the hour 22-6"),
        ("60 * * * * *", "the second 60"),
        ("0 0 * * MOO", "the weekday MOO"),
    ] {
        let error = parse(text).expect_err(text).to_string();
        assert!(error.starts_with(field), "{error}");
    }
}
