//! Copies kernel settings from this node's boot partition to that of a spare card, for `bramble card`.
//!
//! The machine that boots from the card should work like this node, but may be another model of Raspberry Pi,
//! which a copied setting could keep from booting. So only the settings of the kernel's command line that are
//! safe on any model are copied: the quirks of USB storage devices, and the memory cgroup. Other differences,
//! also those of the firmware's `config.txt`, are only reported to the administrator.

use std::path::Path;

use anyhow::{Result, anyhow};
use bramble_base::human::parse;

use super::read;
use crate::command::CommandResult;

const COMMAND_LINE_FILE: &str = "cmdline.txt";
const FIRMWARE_FILE: &str = "config.txt";
const QUIRKS: &str = "usb-storage.quirks=";
/// These and the quirks are safe on any Pi. Other settings can keep another model from booting.
const MEMORY_SETTINGS: [&str; 2] = ["cgroup_enable=memory", "cgroup_memory=1"];
/// These identify one card: its root partition, and its instance of cloud-init.
const CARD_SETTINGS: [&str; 2] = ["root=", "ds="];

/// Adds the safe settings of the boot partition `node` to the boot partition `card`. Returns a line of text
/// for each setting that still differs. Does nothing if this node has no Pi's boot partition.
pub(super) fn carry_over(node: &Path, card: &Path) -> Result<Vec<String>> {
    if !node.join(COMMAND_LINE_FILE).exists() {
        return Ok(Vec::new());
    }

    let of_node = command_line(node)?;
    let of_card = command_line(card)?;
    let merged = merge(&of_node, &of_card);
    if merged != of_card {
        write(card, COMMAND_LINE_FILE, &(merged.join(" ") + "\n"))?;
    }

    let mut differences = Vec::new();
    let mut compare = |file: &str, side: &str, own: &[String], other: &[String]| {
        let only = own.iter().filter(|setting| {
            !other.contains(setting)
                && !CARD_SETTINGS
                    .iter()
                    .chain(&[QUIRKS])
                    .any(|name| setting.starts_with(name))
        });
        differences.extend(only.map(|setting| format!("{file}, only on {side}: {setting}")));
    };

    // Words that only the card has are not reported, because they serve its first boot.
    compare(COMMAND_LINE_FILE, "this node", &of_node, &merged);
    let of_node = firmware_settings(node);
    let of_card = firmware_settings(card);
    compare(FIRMWARE_FILE, "this node", &of_node, &of_card);
    compare(FIRMWARE_FILE, "the card", &of_card, &of_node);
    Ok(differences)
}

/// Replaces a file of a boot partition, through a rename.
#[expect(
    clippy::disallowed_methods,
    reason = "FAT refuses the mode that `files::replace_file` sets"
)]
pub(super) fn write(partition: &Path, file: &str, contents: &str) -> CommandResult {
    let new = partition.join("bramble.new");
    std::fs::write(&new, contents)
        .and_then(|()| std::fs::rename(&new, partition.join(file)))
        .map_err(|error| anyhow!("cannot write {file}: {error}"))
}

/// Returns the words of the card's new command line.
fn merge(of_node: &[String], of_card: &[String]) -> Vec<String> {
    // The copied words come first, because Raspberry Pi Imager's script for the first boot cuts the end of
    // the line off.
    let mut merged = Vec::new();

    // The kernel keeps only one list of quirks, so those of the card and of the node become one.
    let lists = of_card
        .iter()
        .chain(of_node)
        .filter_map(|word| word.strip_prefix(QUIRKS));
    let mut quirks = Vec::new();
    for quirk in lists.flat_map(|list| list.split(',')) {
        if !quirks.contains(&quirk) {
            quirks.push(quirk);
        }
    }
    if !quirks.is_empty() {
        merged.push(format!("{QUIRKS}{}", quirks.join(",")));
    }

    let is_missing = |word: &&String| MEMORY_SETTINGS.contains(&word.as_str()) && !of_card.contains(word);
    merged.extend(of_node.iter().filter(is_missing).cloned());
    merged.extend(of_card.iter().filter(|word| !word.starts_with(QUIRKS)).cloned());
    merged
}

/// The words of the kernel's command line. The firmware reads only the file's first line. The kernel accepts
/// `usb_storage` for `usb-storage`, so this returns one spelling for both.
fn command_line(partition: &Path) -> Result<Vec<String>> {
    let text = read_edited(&partition.join(COMMAND_LINE_FILE))?.replace("usb_storage.quirks=", QUIRKS);
    let line = text.trim_start().lines().next().unwrap_or_default();
    Ok(line.split_whitespace().map(str::to_owned).collect())
}

/// Each setting with its section, such as `[pi4] arm_boost=1`.
fn firmware_settings(partition: &Path) -> Vec<String> {
    let text = read_edited(&partition.join(FIRMWARE_FILE)).unwrap_or_default();
    let mut section = "[all]";
    let mut settings = Vec::new();
    for line in text.lines().map(str::trim) {
        match line.chars().next() {
            None | Some('#') => {}
            Some('[') => section = line,
            Some(_) => settings.push(format!("{section} {line}")),
        }
    }
    settings
}

/// Reads a file that an editor on another system may have saved, for example with a byte order mark.
fn read_edited(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&parse::edited_file(&read(path)?)).into_owned())
}
