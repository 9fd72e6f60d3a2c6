//! Starts Bramble's nodes, and keeps the leader on the first host.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::command::{output, run, wait_for};
use super::host::{Host, Hosts};
use super::system::START;
use super::systemd;
use crate::{Error, Result};

const PORT: u16 = 7400;

/// A cluster with one node on each host.
#[derive(Debug)]
pub struct Nodes {
    /// The program, as the hosts see it.
    program: PathBuf,
    under_systemd: bool,
}

impl Nodes {
    /// Starts the nodes with `bramble run`.
    pub fn start(hosts: &Hosts, program: PathBuf) -> Result<Self> {
        Self {
            program,
            under_systemd: false,
        }
        .form_cluster(hosts)
    }

    /// Boots systemd on each host, and starts the nodes as services.
    pub fn start_under_systemd(hosts: &Hosts, program: &Path) -> Result<Self> {
        for host in hosts.all() {
            systemd::boot(hosts.janitor(), host, program)?;
        }
        Self {
            program: systemd::PROGRAM.into(),
            under_systemd: true,
        }
        .form_cluster(hosts)
    }

    fn form_cluster(self, hosts: &Hosts) -> Result<Self> {
        let first = hosts.first()?;
        let address = |host: &Host| format!("{}:{PORT}", host.ip);
        for host in hosts.all() {
            let mut create = if host.ip == first.ip {
                self.command(host, &["init"])
            } else {
                let token = run(&mut self.command(first, &["token"]))?;
                let token = token.split_whitespace().last().unwrap_or_default();
                self.command(host, &["join", "--peer", &address(first), "--token", token])
            };
            run(create
                .args(["--listen", &address(host), "--mount"])
                .arg(&host.mount))?;
            if self.under_systemd {
                host.sh("systemctl start --no-block bramble.service")?;
            } else {
                host.spawn(&mut self.command(host, &["run"]))?;
            }
            wait_for("a node to be healthy", START, || {
                Ok(output(&mut self.command(host, &["health"]))?.status.success())
            })?;
        }
        wait_for("three voters", START, || {
            Ok(self
                .status(first)
                .is_some_and(|status| status["raft"]["voters"] == 3))
        })?;
        Ok(self)
    }

    /// The current term, if all nodes report that the first host leads in it. A term has one leader, so two equal
    /// results prove that no node has changed its role in between.
    pub fn term_of_first(&self, hosts: &Hosts) -> Option<u64> {
        let statuses: Option<Vec<_>> = hosts.all().iter().map(|host| self.status(host)).collect();
        agreed_term(&statuses?)
    }

    /// Moves the leadership to the first host if necessary, and returns the term.
    pub fn make_first_lead(&self, hosts: &Hosts) -> Result<u64> {
        if let Some(term) = self.term_of_first(hosts) {
            return Ok(term);
        }
        let on_others = |words: &[&str]| {
            hosts
                .all()
                .iter()
                .skip(1)
                .try_for_each(|host| run(&mut self.command(host, words)).map(drop))
        };
        on_others(&["drain"])?;
        wait_for("host 1 to lead", START, || {
            Ok(self.term_of_first(hosts).is_some())
        })?;
        on_others(&["drain", "--undo"])?;
        self.term_of_first(hosts).ok_or(Error::LeaderChanged)
    }

    pub fn log_index(&self, host: &Host) -> Option<u64> {
        self.status(host)?["raft"]["applied_index"].as_u64()
    }

    /// The names of the findings that `bramble status` shows on `host`.
    pub fn findings(&self, host: &Host) -> Option<Vec<String>> {
        let status = self.status(host)?;
        Some(
            status["findings"]
                .as_array()?
                .iter()
                .map(|finding| finding["name"].to_string())
                .collect(),
        )
    }

    fn status(&self, host: &Host) -> Option<Value> {
        // A node with a warning exits with an error, but it prints its status.
        let printed = output(&mut self.command(host, &["status", "--json"])).ok()?;
        serde_json::from_slice(&printed.stdout).ok()
    }

    /// Creates a command of the bramble program for the node on `host`.
    pub fn command(&self, host: &Host, words: &[&str]) -> Command {
        let mut command = host.command(&self.program);
        command.args(words).arg("--store").arg(self.store(host));
        command
    }

    /// Defines `bramble` for a script on `host`.
    pub fn shell_function(&self, host: &Host) -> String {
        let (program, store) = (self.program.display(), self.store(host));
        format!(
            r#"bramble() {{ '{program}' "$@" --store '{}'; }}"#,
            store.display()
        )
    }

    fn store(&self, host: &Host) -> PathBuf {
        if self.under_systemd {
            systemd::STORE.into()
        } else {
            host.device_dir.join("store")
        }
    }
}

/// The term, if all statuses have the same one and name the node of the first status as the leader.
fn agreed_term(statuses: &[Value]) -> Option<u64> {
    let first = statuses.first()?;
    let (name, term) = (first["node"]["name"].as_str()?, first["raft"]["term"].as_u64()?);
    let agrees = |status: &Value| status["cluster"]["leader"] == name && status["raft"]["term"] == term;
    statuses.iter().all(agrees).then_some(term)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_nodes_must_name_the_first_as_their_leader() {
        let status = |name: &str, leader: Option<&str>, term: u64| json!({"node": {"name": name}, "cluster": {"leader": leader}, "raft": {"term": term}});
        let term = |first, second, term| agreed_term(&[status("a", first, 4), status("b", second, term)]);
        assert_eq!(term(Some("a"), Some("a"), 4), Some(4));
        assert_eq!(term(Some("b"), Some("b"), 4), None);
        assert_eq!(term(Some("a"), None, 4), None);
        assert_eq!(term(Some("a"), Some("a"), 5), None);
        assert_eq!(agreed_term(&[json!({})]), None);
    }
}
