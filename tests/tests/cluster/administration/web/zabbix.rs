//! The template, in a real Zabbix server.

use serde_json::{Value, json};

use super::*;

struct Zabbix<'a> {
    node: &'a Node,
    session: Value,
    _server: Background,
}

impl<'a> Zabbix<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let node = cluster.node(0);
        let mut command = beside(node, "unshare");
        command.args([
            "--pid",
            "--ipc",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-euc",
            include_str!("zabbix.sh"),
            "zabbix",
        ]);
        let server = Background::start(cluster, command.arg(cluster.local_dir("zabbix")));
        poll("Zabbix", || curl(node, &["127.0.0.1:8080/robots.txt"]));
        let mut zabbix = Self {
            node,
            session: Value::Null,
            _server: server,
        };
        zabbix.session = zabbix.call("user.login", json!({ "username": "Admin", "password": "zabbix" }));
        zabbix
    }

    fn call(&self, method: &str, params: Value) -> Value {
        let request =
            json!({ "jsonrpc": "2.0", "id": 1, "auth": self.session, "method": method, "params": params });
        let body = curl(
            self.node,
            &["127.0.0.1:8080/api_jsonrpc.php", "--json", &request.to_string()],
        )
        .unwrap();
        let mut response: Value = serde_json::from_str(&body).unwrap();
        assert!(response["error"].is_null(), "{method}: {body}");
        response["result"].take()
    }

    fn list(&self, kind: &str, params: Value) -> Vec<Value> {
        serde_json::from_value(self.call(&format!("{kind}.get"), params)).unwrap()
    }

    /// Imports the template, and creates a host that has it with shorter times.
    fn add_cluster(&self) {
        let create = json!({ "createMissing": true });
        let kinds = [
            "groups",
            "templates",
            "items",
            "triggers",
            "discoveryRules",
            "graphs",
            "valueMaps",
            "templateDashboards",
        ];
        let rules: Value = kinds.into_iter().map(|kind| (kind, create.clone())).collect();
        let source = fs::read_to_string(monitoring_dir().join("zabbix-template.yaml")).unwrap();
        self.call(
            "configuration.import",
            json!({ "format": "yaml", "rules": rules, "source": source }),
        );
        let macros = [
            ("{$BRAMBLE.HOST}", self.node.listen.trim_end_matches(":7400")),
            ("{$BRAMBLE.INTERVAL}", "3s"),
            ("{$BRAMBLE.DELAY.SHORT}", "15s"),
            ("{$BRAMBLE.DELAY.LONG}", "30s"),
            ("{$BRAMBLE.DELAY.OTHER}", "40s"),
        ];
        let host = json!({
            "host": "cluster",
            "groups": self.list("hostgroup", json!({ "output": ["groupid"], "limit": 1 })),
            "templates": self.list("template", json!({ "output": ["templateid"] })),
            "macros": macros.map(|(name, value)| json!({ "macro": name, "value": value })),
        });
        self.call("host.create", host);
    }

    fn wait_for_value_above_zero(&self, name: &str) {
        let params = json!({ "host": "cluster", "filter": { "name": name }, "output": ["lastvalue"] });
        poll(name, || {
            let item = self.list("item", params.clone()).pop()?;
            (item["lastvalue"].as_str()?.parse::<f64>().ok()? > 0.0).then_some(())
        });
    }

    fn wait_for_problems(&self, expected: &[&str]) {
        let (start, mut shown) = (Instant::now(), None);
        poll(&format!("the problems {expected:?}"), || {
            let problems = self.list("problem", json!({ "sortfield": "eventid" }));
            let names: Vec<_> = problems.iter().map(|problem| problem["name"].clone()).collect();
            if shown.replace(names.clone()).as_ref() != Some(&names) {
                eprintln!("problems after {:.0?}: {}", start.elapsed(), json!(names));
            }
            (names == expected).then_some(())
        });
        for kind in ["item", "discoveryrule", "trigger"] {
            let params = json!({ "host": "cluster", "filter": { "state": 1 }, "output": ["key_", "description", "error"] });
            let unsupported = self.list(kind, params);
            assert!(unsupported.is_empty(), "{unsupported:#?}");
        }
    }
}

#[test]
#[ignore = "needs Zabbix"]
fn the_template_shows_the_load_and_reports_any_lasting_finding() {
    let cluster = watched_cluster("zabbix_load");
    let zabbix = Zabbix::start(&cluster);
    zabbix.add_cluster();
    let (node, _writer) = (&cluster.node(0).name, Background::writer(&cluster));
    for item in [
        "Sync time",
        "Request time",
        "Sync time of programs",
        "Space of Bramble",
    ] {
        zabbix.wait_for_value_above_zero(&format!("Node {node}: {item}"));
    }
    zabbix.wait_for_value_above_zero(&format!("Volume db on {node}: Syncs a second"));
    zabbix.wait_for_value_above_zero(&format!("Volume / on {node}: Write rate"));
    assert_eq!(zabbix.list("templatedashboard", json!({})).len(), 1);
    for kind in ["item", "trigger"] {
        for entry in zabbix.list(kind, json!({ "host": "cluster", "selectTags": "extend" })) {
            assert!(entry["tags"][0].is_object(), "{entry}");
        }
    }

    let drained = cluster.node(2);
    let _ = drained.cli_ok(&["drain"]);
    zabbix.wait_for_problems(&[&format!(
        "Bramble: A finding lasts: node_drained {}",
        drained.name
    )]);
    let _ = drained.cli_ok(&["drain", "--undo"]);
    zabbix.wait_for_problems(&[]);
}

#[test]
#[ignore = "needs Zabbix"]
fn a_killed_node_becomes_a_problem() {
    let cluster = watched_cluster("zabbix");
    let zabbix = Zabbix::start(&cluster);
    zabbix.add_cluster();
    let items = || {
        zabbix.list(
            "item",
            json!({ "host": "cluster", "output": ["name", "lastvalue", "lastclock"] }),
        )
    };
    poll("the discovered volume", || {
        items().into_iter().find(|item| item["lastvalue"] == "10485760")
    });

    let victim = cluster.node(2);
    victim.kill9();
    let killed = Instant::now();
    zabbix.wait_for_problems(&[&format!("Bramble: {} is away", victim.name)]);
    assert!(
        killed.elapsed() > Duration::from_secs(25),
        "the trigger did not wait"
    );
    cluster.start(2);
    sh(
        &cluster.node(0).mount,
        "dd if=/dev/urandom of=volumes/web/more bs=512K count=11 conv=fsync",
    );
    zabbix.wait_for_problems(&["Bramble: Volume web is nearly full"]);
    for item in items().iter().filter(|item| item["lastclock"] != "0") {
        eprintln!("{} = {}", item["name"], item["lastvalue"]);
    }
    let _ = cluster.node(0).cli_ok(&["volume", "rm", "web"]);
    zabbix.wait_for_problems(&[]);
    cluster.nodes()[1..].iter().for_each(Node::kill9);
    zabbix.wait_for_problems(&["Bramble: No quorum, programs wait"]);
}
