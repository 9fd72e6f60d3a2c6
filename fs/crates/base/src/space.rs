//! Two conventions about snapshots (earlier states of the users' files) that several crates share: below
//! which free space a device counts as short of it, and the names of the snapshots that Bramble takes by
//! itself.
//!
//! These functions tell from its name alone why a snapshot exists:
//!
//! | name | taken by |
//! |---|---|
//! | `hourly-2026-12-22T1400Z` | a schedule that the administrator has set; also `daily`, `weekly`, `monthly` |
//! | `hourly-2026-12-22T1400Z-auto` | the default schedule of a new cluster |
//! | `before-removal-2026-12-22T140005Z-auto` | the removal of a volume, so that it can be undone |
//! | `before-restore-2026-12-22T140005Z-auto` | a restore, so that it can be undone |

const SHORT_BYTES_MAX: u64 = 8 << 30;

/// The free bytes below which a device of this size is short of space: a tenth, but at most 8 GiB. Snapshots
/// may then be removed early, so that the *cleaner* has space to work in. It frees garbage by copying the
/// live data away from it.
#[must_use]
pub fn short_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 10).min(SHORT_BYTES_MAX)
}

/// Ends the name of each snapshot that nobody has asked for.
pub const AUTOMATIC_SUFFIX: &str = "-auto";

/// Whether a removal or a restore has taken the snapshot, as `before-restore-2026-12-22T140005Z-auto`.
#[must_use]
pub fn is_undo_name(name: &str) -> bool {
    let times = ["before-removal", "before-restore"]
        .map(|cause| name.strip_prefix(cause)?.strip_suffix(AUTOMATIC_SUFFIX));
    times
        .into_iter()
        .flatten()
        .any(|time| has_form(time, "-0000-00-00T000000Z"))
}

/// Whether the snapshot has the files that a restore has replaced.
#[must_use]
pub fn is_restore_undo(name: &str) -> bool {
    is_undo_name(name) && name.starts_with("before-restore")
}

/// Whether a removal, a restore or the default schedule has taken the snapshot.
#[must_use]
pub fn is_automatic_name(name: &str) -> bool {
    is_undo_name(name) || name.strip_suffix(AUTOMATIC_SUFFIX).is_some_and(is_scheduled_name)
}

/// The *round* of a scheduled snapshot: its period and time, as in `hourly-2026-12-22T1400Z`. It is the same
/// whichever schedule has taken the snapshot. `None` for other names.
#[must_use]
pub fn round_name(name: &str) -> Option<&str> {
    let round = name.strip_suffix(AUTOMATIC_SUFFIX).unwrap_or(name);
    is_scheduled_name(round).then_some(round)
}

/// Whether `time` equals `form`, in which each `0` stands for any digit.
fn has_form(time: &str, form: &str) -> bool {
    time.replace(|c: char| c.is_ascii_digit(), "0") == form
}

/// Whether the name of a snapshot has the form that schedules use, as in `hourly-2026-12-22T1400Z`.
#[must_use]
pub fn is_scheduled_name(name: &str) -> bool {
    let times = ["hourly", "daily", "weekly", "monthly"].map(|period| name.strip_prefix(period));
    times
        .into_iter()
        .flatten()
        .any(|time| has_form(time, "-0000-00-00T0000Z"))
}
