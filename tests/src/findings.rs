//! Waits for what `status` says.

use std::time::Duration;

use serde_json::Value;

use crate::commands::admin;
use crate::{Node, sh, wait_for, wait_for_ok, wait_for_value};

const PATIENCE: Duration = Duration::from_secs(60);

pub fn finding_in(status: &Value, name: &str) -> Result<Value, String> {
    let mut findings = status["findings"].as_array().into_iter().flatten();
    findings
        .find(|finding| finding["name"] == name)
        .cloned()
        .ok_or_else(|| status["findings"].to_string())
}

pub fn wait_end(node: &Node, name: &str) {
    wait_for_value("the finding to go", PATIENCE, None, || {
        finding_in(&node.status().0, name).ok()
    });
}

pub fn wait_finding(node: &Node, name: &str) -> Value {
    wait_for_ok(name, PATIENCE, || finding_in(&node.status().0, name))
}

/// Waits for a finding, runs its command on `node`, and waits for its end.
pub fn follow(node: &Node, name: &str) {
    let finding = wait_finding(node, name);
    let command = finding["command"].as_str().unwrap();
    match command.strip_prefix("bramble ") {
        Some(arguments) => admin(node, arguments, true),
        None => sh("/".as_ref(), command),
    };
    wait_end(node, name);
}

pub fn summary(node: &Node) -> String {
    String::from_utf8(node.cli(&["status"]).stdout).unwrap()
}

pub fn wait_for_summary(node: &Node, words: &str) -> String {
    wait_for(&format!("status to say {words:?}"), 2 * PATIENCE, || {
        Some(summary(node)).filter(|text| text.contains(words))
    })
}
