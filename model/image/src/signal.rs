//! Parses the names of signals, such as the stop signal of an image or a container.

/// The numbers of the first and the last real-time signal. Like in Docker, they are fixed instead
/// of being taken from the C library.
const REAL_TIME_SIGNALS: (i32, i32) = (34, 64);

/// Parses a signal given by number, or by name with or without `SIG`. Also accepts real-time
/// signals such as `RTMIN+3` (the stop signal of systemd).
pub fn parse_signal(text: &str) -> Option<i32> {
    let (first, last) = REAL_TIME_SIGNALS;
    if let Ok(number) = text.parse::<i32>() {
        return (1..=last).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.trim_prefix("SIG");
    let real_time = match name {
        "RTMIN" => Some(first),
        "RTMAX" => Some(last),
        _ => {
            let distance = |prefix| name.strip_prefix(prefix)?.parse::<u8>().ok().map(i32::from);
            distance("RTMIN+").map(|after| first + after).or_else(|| distance("RTMAX-").map(|before| last - before))
        }
    };
    match real_time {
        Some(number) => (first..=last).contains(&number).then_some(number),
        None => format!("SIG{name}").parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_found_by_number_and_name() {
        for (text, want) in [
            ("15", Some(15)),
            ("term", Some(15)),
            ("SIGKILL", Some(9)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX-1", Some(63)),
            ("RTMIN+31", None),
            ("0", None),
            ("FOO", None),
        ] {
            assert_eq!(parse_signal(text), want, "{text}");
        }
    }
}
