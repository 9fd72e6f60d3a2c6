//! Tests that keep the manual and the files for Prometheus and Zabbix in step with the table in `kinds.rs`.
//!
//! Each test builds the text that belongs between the marks `generated:begin` and `generated:end` of a file,
//! and fails if the file differs. With the variable `BRAMBLE_GENERATE`, it writes the file instead.

use std::collections::BTreeSet;

use super::kinds::{FindingKind, MONITORED, SubjectKind};

const COMMAND: &str = "BRAMBLE_GENERATE=1 scripts/test unit status::findings::generated";

/// A row of the table, with what only the generated files need.
pub(super) struct MonitoredKind {
    pub(super) kind: FindingKind,
    pub(super) delay_s: u64,
    pub(super) manual: &'static str,
    pub(super) summary: &'static str,
    pub(super) advice: &'static str,
    pub(super) priority: &'static str,
    pub(super) scope: &'static str,
    /// Of Zabbix's item and trigger.
    pub(super) uuids: [&'static str; 2],
}

impl MonitoredKind {
    /// `units` are those for days, hours and minutes. `None` without a delay.
    fn delay(&self, units: [&str; 3]) -> Option<String> {
        let mut units = [86_400, 3600, 60].into_iter().zip(units);
        let (unit_s, unit) = units
            .find(|(unit_s, _)| self.delay_s.is_multiple_of(*unit_s))
            .unwrap();
        (self.delay_s > 0).then(|| format!("{}{unit}", self.delay_s / unit_s))
    }

    fn prometheus_rule(&self) -> String {
        let Self { kind, advice, .. } = self;
        let name = kind.name();
        let labels = match kind.subject() {
            SubjectKind::Cluster | SubjectKind::Address => "job",
            _ => "job, subject",
        };
        let delay = self
            .delay(["d", "h", "m"])
            .map_or_else(String::new, |delay| format!("\n  for: {delay}"));
        let severity = if self.priority == "HIGH" {
            "critical"
        } else {
            "warning"
        };
        let summary = self.summary.replace("{}", "{{ $labels.subject }}");
        format!(
            r#"- alert: Bramble{kind:?}
  expr: max by ({labels}) (bramble_finding{{name="{name}"}}){delay}
  labels: {{severity: {severity}}}
  annotations:
    summary: {summary:?}
    description: {advice:?}
"#
        )
    }

    /// What Zabbix discovers for this finding. `None` if one item serves the whole cluster.
    fn discovered(&self) -> Option<&str> {
        match self.kind.subject() {
            SubjectKind::Node => Some("Node"),
            SubjectKind::Volume => Some("Volume"),
            _ => None,
        }
    }

    fn zabbix_item(&self) -> String {
        let Self {
            advice,
            priority,
            scope,
            uuids: [item, trigger],
            ..
        } = self;
        let name = self.kind.name();
        let mut prefix = "Bramble".to_owned();
        let mut key = format!("bramble.finding.{name}");
        let mut tags = "{tag: component, value: health}".to_owned();
        let mut labels = format!("name={name:?}");
        let mut summary = format!("Bramble: {}", self.summary);
        let mut triggers = "triggers";
        let mut discard = "";
        if let Some(noun) = self.discovered() {
            let subject = format!("{{#{}}}", noun.to_uppercase());
            prefix = format!("{noun} {subject}");
            key += &format!("[{subject}]");
            tags += &format!(", {{tag: {}, value: '{subject}'}}", noun.to_lowercase());
            labels += &format!(",subject={subject:?}");
            summary = summary.replace("{}", &subject);
            triggers = "trigger_prototypes";
            // A trigger with a delay needs each value.
            if self.delay_s == 0 {
                discard = "\n    - {type: DISCARD_UNCHANGED_HEARTBEAT, parameters: ['1h']}";
            }
        }
        let expression = self.zabbix_expression(&format!("/Bramble by HTTP/{key}"));
        format!(
            "- uuid: '{item}'
  name: '{prefix}: Finding {name}'
  type: DEPENDENT
  key: '{key}'
  tags: [{tags}]
  delay: '0'
  history: '7d'
  trends: '0'
  master_item: {{key: bramble.metrics}}
  preprocessing:
    - type: PROMETHEUS_PATTERN
      parameters: ['bramble_finding{{{labels}}}', function, count]{discard}
  {triggers}:
    - uuid: '{trigger}'
      name: {summary:?}
      expression: '{expression}'
      tags: [{{tag: scope, value: {scope}}}]
      priority: {priority}
      description: {advice:?}
      manual_close: 'YES'
"
        )
    }

    fn zabbix_expression(&self, item: &str) -> String {
        let delay = self.delay(["d", "h", "m"]);
        let delay = match delay.as_deref() {
            None => return format!("last({item})>0"),
            Some("1m") => "{$BRAMBLE.DELAY.SHORT}",
            Some("10m") => "{$BRAMBLE.DELAY.LONG}",
            Some(delay) => delay,
        };
        format!("min({item},{delay})>0 and last({item},#1:now-{delay})>0")
    }
}

/// Compares the lines between each `generated:begin` and `generated:end` of a file with `parts`.
#[expect(clippy::disallowed_methods, reason = "it writes a file of the checkout")]
fn check(path: &str, parts: &[String]) {
    let path = format!("../../../{path}");
    let present = std::fs::read_to_string(&path).unwrap();
    let mut lines = present.lines();
    let mut parts = parts.iter();
    let mut wanted = String::new();
    while let Some(line) = lines.next() {
        wanted += &format!("{line}\n");
        if line.contains("generated:begin") {
            let indent = line.strip_suffix(line.trim_start()).unwrap();
            wanted.extend(
                parts
                    .next()
                    .unwrap()
                    .lines()
                    .map(|line| format!("{indent}{line}\n")),
            );
            wanted += &format!("{}\n", lines.find(|line| line.contains("generated:end")).unwrap());
        }
    }
    assert_eq!(parts.next(), None, "{path} lacks a mark");
    if std::env::var_os("BRAMBLE_GENERATE").is_some() {
        std::fs::write(path, wanted).unwrap();
    } else {
        assert!(present == wanted, "{path} is outdated: run `{COMMAND}`");
    }
}

/// All names, a few in each line.
fn name_lines(before: &str, between: &str, after: &str) -> String {
    let names = Vec::from_iter(MONITORED.iter().map(|row| row.kind.name()));
    Vec::from_iter(
        names
            .chunks(5)
            .map(|names| format!("{before}{}{after}", names.join(between))),
    )
    .join(",\n")
}

#[test]
fn manual() {
    let mut rows = Vec::from_iter(MONITORED);
    rows.sort_by_key(|row| (row.delay_s, row.manual));
    let mut table = "\n| alert | after | problem |\n|---|---|---|\n".to_owned();
    for same in rows.chunk_by(|a, b| (a.delay_s, a.manual) == (b.delay_s, b.manual)) {
        let names = Vec::from_iter(same.iter().map(|row| row.kind.name())).join("`, `");
        let delay = same[0].delay([" day", " h", " min"]).unwrap_or("at once".into());
        table += &format!("| `{names}` | {delay} | {} |\n", same[0].manual);
    }
    check("docs/ALERTS.md", &[table + "\n"]);
}

#[test]
fn prometheus() {
    let rules = MONITORED.iter().map(MonitoredKind::prometheus_rule).collect();
    let others = name_lines("    name!~\"", "|", "\"");
    let others =
        format!("expr: |\n  max by (job, name, subject) (bramble_finding_urgency{{\n{others}\n  }})");
    check("scripts/monitoring/prometheus-rules.yml", &[rules, others]);
}

#[test]
fn zabbix() {
    let uuids = BTreeSet::from_iter(MONITORED.iter().flat_map(|row| row.uuids));
    assert_eq!(uuids.len(), 2 * MONITORED.len(), "each UUID must be new");
    let items = |noun| {
        let rows = MONITORED.iter().filter(|row| row.discovered() == noun);
        rows.map(MonitoredKind::zabbix_item).collect()
    };
    let covered = name_lines("'", "', '", "'");
    check(
        "scripts/monitoring/zabbix-template.yaml",
        &[items(None), items(Some("Node")), items(Some("Volume")), covered],
    );
}
