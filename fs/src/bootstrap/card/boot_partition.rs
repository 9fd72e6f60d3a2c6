//! Carries the kernel's settings from a node's boot partition to that of a card.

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

/// Returns a line for each setting that still differs.
pub(super) fn carry_over(node: &Path, card: &Path) -> Result<Vec<String>> {
    if !node.join(COMMAND_LINE_FILE).exists() {
        return Ok(Vec::new());
    }
    let (of_node, of_card) = (command_line(node)?, command_line(card)?);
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
    // The card's additional words serve its first boot.
    compare(COMMAND_LINE_FILE, "this node", &of_node, &merged);
    let (of_node, of_card) = (firmware_settings(node), firmware_settings(card));
    compare(FIRMWARE_FILE, "this node", &of_node, &of_card);
    compare(FIRMWARE_FILE, "the card", &of_card, &of_node);
    Ok(differences)
}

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

fn merge(of_node: &[String], of_card: &[String]) -> Vec<String> {
    // The carried words come first, because Imager's script for the first boot cuts the end of the line off.
    let mut merged = Vec::new();
    // The kernel keeps only one list of quirks.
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

/// The firmware reads only the first line.
fn command_line(partition: &Path) -> Result<Vec<String>> {
    let text = read_edited(&partition.join(COMMAND_LINE_FILE))?.replace("usb_storage.quirks=", QUIRKS);
    let line = text.trim_start().lines().next().unwrap_or_default();
    Ok(line.split_whitespace().map(str::to_owned).collect())
}

/// Each setting with its section, such as `[pi4] arm_boost=1`.
fn firmware_settings(partition: &Path) -> Vec<String> {
    let text = read_edited(&partition.join(FIRMWARE_FILE)).unwrap_or_default();
    let (mut section, mut settings) = ("[all]", Vec::new());
    for line in text.lines().map(str::trim) {
        match line.chars().next() {
            None | Some('#') => {}
            Some('[') => section = line,
            Some(_) => settings.push(format!("{section} {line}")),
        }
    }
    settings
}

fn read_edited(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&parse::edited_file(&read(path)?)).into_owned())
}
