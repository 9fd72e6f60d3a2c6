//! Join tokens on the command line.

use std::fs;

use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options};

#[test]
fn tokens_are_listed_removed_and_passed_privately() {
    let cluster = Cluster::own(
        "tokens",
        Options {
            nodes: 1,
            ..Options::default()
        },
    );
    let first = cluster.node(0);
    let ids = || -> Vec<String> {
        let list = first.cli_ok(&["token", "ls"]);
        list.lines()
            .skip(1)
            .map(|line| line.split(' ').next().unwrap().to_owned())
            .collect()
    };
    let [of_init] = ids().try_into().unwrap();
    let _ = first.cli_ok(&["token", "rm", &of_init]);
    assert!(describe(&first.cli(&["token", "rm", &of_init])).contains("no such token"));
    let token = first.token(&["--valid", "1.5 hours"]);
    assert!(first.cli_ok(&["token", "ls"]).contains("90 minutes"));
    let _ = first.cli_ok(&["token", "rm", &token]);
    let joiner = cluster.prepare();
    assert!(describe(&joiner.join(&first.listen, &token)).contains("the cluster refuses"));

    let dir = cluster.local_dir("joiners");
    for (port, source) in [("7401", "variable"), ("7402", "token"), ("7403", "-")] {
        let (token, listen) = (first.token(&[]), joiner.listen.replace("7400", port));
        fs::write(dir.join("token"), format!("\u{feff}{token}\r\n")).unwrap();
        let peer = first.listen.replace(":7400", " ");
        let mut join = joiner.command(&[
            "join", "--peer", &peer, "--listen", &listen, "--name", port, "--store", port,
        ]);
        join.arg("--mount").arg(&joiner.mount).current_dir(&dir);
        assert!(describe(&join.output().unwrap()).contains("BRAMBLE_TOKEN"));
        match source {
            "variable" => join.env("BRAMBLE_TOKEN", &token),
            "-" => join
                .args(["--token-file", "-"])
                .stdin(fs::File::open(dir.join("token")).unwrap()),
            file => join
                .args(["--token-file", file])
                .env("BRAMBLE_TOKEN", "an old one"),
        };
        let output = join.output().unwrap();
        assert!(output.status.success(), "{source}: {}", describe(&output));
    }
    assert!(ids().is_empty());
}
