//! Parses the durations on the command line.
//!
//! All options that take a duration use the same syntax. The check for stray words uses it too, to recognize
//! a duration that the shell has split into several words.

use std::time::Duration;

/// Parses a duration with units, such as `500ms` or `1h 30m`, or a plain number of seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    if text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit M is ambiguous; write m for minutes, or months");
    }
    let duration = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    };
    duration.ok_or("expected a duration such as 10s or 2m")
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
}
