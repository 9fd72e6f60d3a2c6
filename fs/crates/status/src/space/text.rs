//! Formats a [`SpaceReport`] as the sentences and tables of `bramble df`. The page and `volume ls` use some
//! of the sentences too.

use std::iter::once;

use bramble_base::human::{DAY_S, human_bytes, human_table, human_time, printable};

use super::parts::DeviceParts;
use super::report::{DeviceRow, FilesRow, SpaceReport};

/// The table lists so many volumes. The smaller ones share one more row.
const FILES_ROWS_MAX: usize = 15;
/// `volume ls` and the page do not mention less than this.
pub(crate) const NOTED_BYTES_MIN: u64 = 1 << 20;

impl SpaceReport {
    #[must_use]
    pub fn capacity_sentence(&self) -> String {
        let data = human_bytes(self.data_bytes);
        match self.free_bytes.map(human_bytes) {
            Some(free) if self.compression_sentence().is_some() => {
                format!(
                    "The cluster holds {data}, and {free} more fit. Of data that shrinks, more than that fits."
                )
            }
            Some(free) => format!("The cluster holds {data}, and {free} more fit."),
            None => format!("The cluster holds {data}."),
        }
    }

    /// The first sentences while no device needs attention.
    pub(super) fn calm_answer(&self) -> String {
        let largest = self
            .files
            .iter()
            .filter(|row| row.bytes > 0)
            .max_by_key(|row| row.bytes);
        let largest = largest.map(|row| {
            format!(
                " The largest part is {}: {}.",
                row.location(),
                human_bytes(row.bytes)
            )
        });
        self.capacity_sentence() + &largest.unwrap_or_default()
    }

    pub(super) fn expiring_sentence(&self) -> Option<String> {
        let parts = self.devices.iter().filter_map(|row| row.parts);
        let bytes = parts.map(|parts| parts.expiring_bytes).max()?;
        (bytes >= NOTED_BYTES_MIN).then(|| {
            format!(
                "Snapshots that expire hold up to {} of a device's reusable space. They go early when a write needs it.",
                human_bytes(bytes)
            )
        })
    }

    pub(super) fn compression_sentence(&self) -> Option<String> {
        let saving = |row: &DeviceRow| {
            let bytes = Some(row.parts?.saved_bytes).filter(|bytes| *bytes >= NOTED_BYTES_MIN)?;
            Some((human_bytes(bytes), row.node.clone()))
        };
        let savings: Vec<_> = self.devices.iter().filter_map(saving).collect();

        let (first, _) = savings.first()?;
        if savings.len() == self.devices.len() && savings.iter().all(|(size, _)| size == first) {
            return Some(format!("Compression saves {first} on each device."));
        }
        let savings: Vec<_> = savings
            .iter()
            .map(|(size, node)| format!("{size} on {node}"))
            .collect();
        Some(format!("Compression saves {}.", savings.join(", ")))
    }

    /// The first row is the header.
    #[must_use]
    pub fn device_table(&self) -> Vec<[String; 9]> {
        let header = std::array::from_fn(|column| match column {
            0 => "NODE".into(),
            1 => "SIZE".into(),
            _ => DeviceParts::default().columns()[column - 2].0.to_uppercase(),
        });
        once(header)
            .chain(self.devices.iter().map(DeviceRow::cells))
            .collect()
    }

    /// The first row is the header.
    #[must_use]
    pub fn files_table(&self) -> Vec<[String; 5]> {
        let growth = match self.growth_s {
            None => "GROWTH".to_owned(),
            Some(span_s) if span_s < 2 * DAY_S => format!("last {}", human_time(span_s)),
            // Adding half a day rounds to the nearest day.
            Some(span_s) => format!("last {}", human_time(span_s.saturating_add(DAY_S / 2))),
        };

        let mut table =
            vec![["FILES", "NOW", &growth, "SNAPSHOTS", "DELETED, STILL OPEN"].map(str::to_uppercase)];
        let (shown, rest) = self.files.split_at(self.files.len().min(FILES_ROWS_MAX));
        table.extend(
            shown
                .iter()
                .map(|row| row.cells(row.volume.clone().unwrap_or_else(|| row.location()))),
        );
        if !rest.is_empty() {
            table.push(FilesRow::total(rest).cells(format!("{} more", rest.len())));
        }
        table
    }

    #[must_use]
    pub fn to_text(&self) -> String {
        let mut blocks = vec![
            lines([self.answer.clone()]),
            human_table(&self.device_table(), "  "),
        ];
        if !self.advice.is_empty() {
            blocks[0] += &lines([self.advice.clone(), self.capacity_sentence()]);
        }
        if !self.files.is_empty() {
            blocks.push(human_table(&self.files_table(), "  "));
        }
        blocks.push(self.directories_text());

        let unknown =
            |row: &DeviceRow| Some(format!("{} has no figures: {}.", row.node, row.unknown_because?));
        blocks.push(lines(
            self.devices.iter().filter_map(unknown).chain(self.notes.clone()),
        ));
        blocks.retain(|block| !block.is_empty());
        blocks.join("\n")
    }

    fn directories_text(&self) -> String {
        if self.directories.is_empty() {
            return String::new();
        }
        let mut table = vec![["OUTSIDE OF VOLUMES", "NOW", "FILES"].map(String::from)];
        table.extend(self.directories.iter().take(FILES_ROWS_MAX).map(|used| {
            let bound = if used.is_complete { "" } else { "at least " };
            [
                format!("/{}", printable(&used.path)),
                format!("{bound}{}", human_bytes(used.bytes)),
                format!("{bound}{}", used.inodes),
            ]
        }));

        let mut text = human_table(&table, "  ");
        if let more @ 1.. = self.directories.len().saturating_sub(FILES_ROWS_MAX) {
            text += &format!("`bramble df --json` lists {more} more.\n");
        }
        if self.directories.iter().any(|used| !used.is_complete) {
            text += "`bramble df --all` counts all their files. That can take minutes.\n";
        }
        text
    }

    /// Explains the bytes that the table of `volume ls` lacks, and those that `du` does not find.
    #[must_use]
    pub fn volume_notes(&self) -> String {
        let mut notes = Vec::new();
        for row in &self.files {
            if row.volume.is_none() && row.bytes >= NOTED_BYTES_MIN {
                let size = human_bytes(row.bytes);
                notes.push(format!(
                    "Files outside of volumes use {size}. `bramble df` shows all parts."
                ));
            }
            if row.deleted_open_bytes >= NOTED_BYTES_MIN {
                let location = row.location();
                let deleted = row.deleted_text();
                notes.push(format!(
                    "The use {location} includes deleted files that are still open: {deleted}."
                ));
            }
        }
        lines(notes)
    }
}

fn lines(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| line + "\n").collect()
}

impl DeviceRow {
    fn cells(&self) -> [String; 9] {
        const SNAPSHOTS_COLUMN: usize = 3;
        std::array::from_fn(|column| match (column, self.parts) {
            (0, _) => self.node.clone(),
            (_, None) => "?".into(),
            (1, Some(parts)) => human_bytes(parts.capacity_bytes),
            (SNAPSHOTS_COLUMN, Some(parts)) if parts.snapshots_bytes.is_none() => "?".into(),
            (_, Some(parts)) => human_bytes(parts.columns()[column - 2].1),
        })
    }
}

impl FilesRow {
    /// The sum of several rows.
    fn total(rows: &[Self]) -> Self {
        let sum = |part: fn(&Self) -> u64| rows.iter().map(part).fold(0, u64::saturating_add);
        Self {
            volume: None,
            bytes: sum(|row| row.bytes),
            grown_bytes: rows
                .iter()
                .filter_map(|row| row.grown_bytes)
                .reduce(i64::saturating_add),
            snapshots_bytes_max: sum(|row| row.snapshots_bytes_max),
            deleted_open_bytes: sum(|row| row.deleted_open_bytes),
            open_on: rows.iter().flat_map(|row| row.open_on.clone()).collect(),
        }
    }

    fn location(&self) -> String {
        self.volume
            .as_ref()
            .map_or_else(|| "outside of volumes".into(), |name| format!("in {name}"))
    }

    fn deleted_text(&self) -> String {
        let size = human_bytes(self.deleted_open_bytes);
        let nodes: Vec<_> = self.open_on.iter().collect();
        match nodes.as_slice() {
            [] => "-".into(),
            [node] => format!("{size} on {node}"),
            [first, second] => format!("{size} on {first} and {second}"),
            [first, rest @ ..] => format!("{size} on {first} and {} more", rest.len()),
        }
    }

    fn cells(&self, name: String) -> [String; 5] {
        let grown = match self.grown_bytes {
            None => "?".into(),
            Some(0) => "0".into(),
            Some(bytes @ 1..) => format!("+{}", human_bytes(bytes.unsigned_abs())),
            Some(bytes) => format!("-{}", human_bytes(bytes.unsigned_abs())),
        };
        let snapshots = match self.snapshots_bytes_max {
            0 => "-".into(),
            bytes => format!("up to {}", human_bytes(bytes)),
        };
        [
            name,
            human_bytes(self.bytes),
            grown,
            snapshots,
            self.deleted_text(),
        ]
    }
}
