use super::*;
use crate::human::{human_bytes, human_time};

#[test]
fn sizes() {
    for (text, bytes) in [
        ("1", 1),
        ("007b", 7),
        ("2k", 2048),
        ("3MiB", 3 << 20),
        ("4TB", 4 << 40),
        ("18446744073709551615", u64::MAX),
        (" 10 GB\r\n", 10 << 30),
        ("10\u{a0}Gi", 10 << 30),
        ("1.5g", 3 << 29),
        ("10,5G", 21 << 29),
        (".5G", 1 << 29),
        ("0.125G", 1 << 27),
        (&human_bytes(1536), 1536),
    ] {
        assert_eq!(size(text), Ok(bytes), "{text}");
    }
    for text in [
        "", "G", ".G", "-1", "1.5", "1.2.3G", "10X", "1 0G", "1G 5M", "1e3",
    ] {
        assert_eq!(size(text), Err(ValueError::Size(text.into())));
    }
    for text in ["1,500M", "1.500G", "100,000"] {
        assert_eq!(size(text), Err(ValueError::Separator(text.into())));
    }
    assert!(matches!(size("99999999999T"), Err(ValueError::TooLarge(_))));
}

#[test]
fn durations() {
    for (text, seconds) in [
        ("90", 90),
        ("0s", 0),
        ("2d", 172_800),
        ("1.5h", 5400),
        ("1h30m", 5400),
        (" 1 Hour 30 min ", 5400),
        ("1w", 604_800),
        (&human_time(720), 720),
    ] {
        assert_eq!(duration(text), Ok(Duration::from_secs(seconds)), "{text}");
    }
    for text in ["", "h", "-1s", "1h30", "1 2", "5ms", "1:30", "1h-"] {
        assert_eq!(duration(text), Err(ValueError::Time(text.into())));
    }
    assert!(matches!(duration("1M"), Err(ValueError::Months(_))));
    assert!(matches!(
        duration("18446744073709551615d"),
        Err(ValueError::TooLarge(_))
    ));
}

#[test]
fn words_and_names() {
    assert_eq!((boolean("True"), boolean(" OFF")), (Ok(true), Ok(false)));
    assert!(boolean("perhaps").is_err() && boolean("").is_err());
    assert!(is_unlimited("None ") && !is_unlimited("0"));
    assert_eq!(
        (user("root"), user(" 33"), group("root "), group("+7")),
        (Ok(0), Ok(33), Ok(0), Ok(7))
    );
    for text in ["", "-1", "no such name", "a\0b", "4294967296"] {
        assert!(user(text).is_err() && group(text).is_err(), "{text}");
    }
}

#[test]
fn quotes_and_comments_are_no_part_of_a_value() {
    for form in ["_ # it's enough", "_#", " \"_\"\r", "' _ ' # a", "„_“"] {
        let typed = |value| form.replace('_', value);
        assert_eq!(size(&typed("2k")), Ok(2048), "{form}");
        assert_eq!(duration(&typed("90")), Ok(Duration::from_secs(90)));
        assert_eq!(count(&typed("7")), Ok(7));
        assert_eq!(user(&typed("root")), Ok(0));
        assert_eq!(boolean(&typed("Yes")), Ok(true));
        assert!(is_unlimited(&typed("NONE")));
    }
    assert!(duration("10'").is_err() && size("# 1G").is_err());
}

#[test]
fn each_kind_of_line_end_counts_once() {
    let lines: Vec<_> = content_lines(" a \r\n\r\n # b\rc#d\ne").collect();
    assert_eq!(lines, [(1, "a"), (4, "c#d"), (5, "e")]);
}
