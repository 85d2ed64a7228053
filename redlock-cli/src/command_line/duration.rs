//! Parses the durations on the command line.
//!
//! All options that take a duration use the same syntax. The check for stray words uses it too, to recognize
//! a duration that the shell has split into several words.

use std::time::Duration;

use jiff::{SignedDuration, fmt::friendly::SpanParser};

/// Parses a duration with units, such as `500ms` or `1h 30m`, or a plain number of seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    if text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit M is ambiguous; write m for minutes, or months");
    }
    // jiff reads a comma as a decimal point, so `1,000s` would mean one second.
    if text.contains(',') {
        return Err("a comma is not allowed; write 1000s, 1.5s or 1h30m");
    }
    let duration = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => with_units(text),
    };
    duration.ok_or_else(|| explain(text))
}

/// Returns why `text` is not a duration.
fn explain(text: &str) -> &'static str {
    let whole = text.replace('.', "");
    let is_part = |part: &str| with_units(&format!("1{part}")).is_some();
    let mut units = whole.split(|letter: char| letter.is_ascii_digit()).skip(1).filter(|it| !it.is_empty());
    let has_valid_numbers = text.split(char::is_alphabetic).all(|number| number.matches('.').count() < 2);
    if has_valid_numbers && with_units(&whole).is_some() {
        "only the last part can have a fraction, and only for hours or smaller units; write 36h instead of 1.5d"
    } else if units.clone().count() > 1 && whole.trim().ends_with(char::is_alphabetic) && units.all(is_part) {
        "put larger units first, and use each unit once; write 1m30s instead of 30s1m"
    } else {
        "expected a duration such as 10s or 1h30m"
    }
}

/// Parses a duration with units. Days and longer units have fixed lengths, which for months and years are
/// the calendar's averages.
fn with_units(text: &str) -> Option<Duration> {
    let span = SpanParser::new().parse_span(text.trim()).ok().filter(|span| !span.is_negative())?;
    let calendar_seconds = i64::from(span.get_years()) * 31_557_600
        + i64::from(span.get_months()) * 2_630_016
        + i64::from(span.get_weeks() * 7 + span.get_days()) * 86_400;
    let time = SignedDuration::try_from(span.years(0).months(0).weeks(0).days(0)).ok()?;
    time.checked_add(SignedDuration::from_secs(calendar_seconds))?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_parsed_as_a_number_of_seconds_or_with_units() {
        let ms = Duration::from_millis;
        for (text, expected) in
            [("5", ms(5_000)), ("0.25", ms(250)), ("0", ms(0)), ("0s", ms(0)), ("1m 30s", ms(90_000))]
        {
            assert_eq!(duration(text), Ok(expected), "{text}");
        }
        for text in ["", "-1", "nan", "inf", "soon", "1e300"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_unit_has_a_fixed_length() {
        for (text, seconds) in [
            ("2000ms", 2),
            ("10 min", 600),
            ("1.5h", 5_400),
            (" 1h30m\r", 5_400),
            ("1 hour 30 minutes", 5_400),
            ("1d 1s", 86_401),
            ("2weeks", 14 * 86_400),
            ("1month", 2_630_016),
            ("1y", 31_557_600),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
    }

    #[test]
    fn misplaced_fraction_or_unit_is_named_as_the_cause() {
        for (texts, cause) in [
            (&["1.5d", "0.5 weeks", "1.5h30m"][..], "only the last part can have a fraction"),
            (&["30s 1m", "30s1m", "1m 1m", "1.5s 2 hours"], "put larger units first"),
            (&["soon", "1 30s", "1h 30", "1m 2x", "-1.5d", "1.2.3s", "1h 2m 3"], "expected a duration"),
        ] {
            for text in texts {
                assert!(duration(text).is_err_and(|error| error.starts_with(cause)), "{text}");
            }
        }
    }

    #[test]
    fn split_negative_and_huge_durations_are_refused() {
        let huge = ["18446744073709551615s 1000ms", "18446744073709551615s 1000000000ns", "99999999999y"];
        for text in ["1 30s", "1h 30", "1 0 s", "-1s", "1s ago", "5M", "1,000s"].into_iter().chain(huge) {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
