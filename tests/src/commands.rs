//! Runs the commands of an administrator, and prints them with their output.

use crate::Node;

/// Runs a command, prints it with its output, and checks whether it has succeeded.
pub fn admin(node: &Node, command: &str, succeeds: bool) -> String {
    let output = node.cli(&command.split(' ').collect::<Vec<_>>());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    eprintln!("{}# bramble {command}\n{text}", node.name);
    assert_eq!(output.status.success(), succeeds, "{}", node.log_tail());
    text
}

#[track_caller]
pub fn expect(node: &Node, command: &str, succeeds: bool, words: &str) -> String {
    let text = admin(node, command, succeeds);
    assert!(text.contains(words), "the output lacks {words:?}");
    text
}
