use super::*;
use crate::processes::{ProcessKey, ProcessStat};

/// Each line has the name of a process, that of its parent, its owner, and its hold.
fn victims(includes_machine: bool, lines: &[&str]) -> String {
    let rows = Vec::from_iter(lines.iter().map(|line| Vec::from_iter(line.split(' '))));
    let id_of = |name| {
        rows.iter()
            .position(|row| row[0] == name)
            .map_or(1, |index| index as u32 + 2)
    };
    let all = Vec::from_iter(rows.iter().map(|row| SeenProcess {
        stat: ProcessStat {
            key: ProcessKey {
                id: id_of(row[0]),
                start_ticks: 0,
            },
            name: row[0].into(),
            parent_id: id_of(row[1]),
            is_stopped: false,
        },
        owner: match row[2] {
            "login" => None,
            unit if unit.ends_with(".service") => Some(Supervised::Service(unit.into())),
            id => Some(Supervised::Container(id.into())),
        },
        hold: match row[3] {
            "reads" => Some(Hold::Reader),
            "writes" => Some(Hold::Writer),
            "locks" => Some(Hold::Lock),
            _ => None,
        },
        view: None,
    }));
    let rules = EndingRules {
        includes_machine,
        loose_services: &[Supervised::Service("cron.service".into())].into(),
    };
    let chosen = rules.choose(&all);
    let programs = chosen.programs.iter().map(|program| program.key());
    Vec::from_iter(programs.chain(chosen.processes.iter().map(|process| &*process.stat.name))).join(" ")
}

#[test]
fn containers_and_services_end_whole_if_they_hold_anything() {
    let all = [
        "httpd - web -",
        "sshd - gateway reads",
        "redis - redis.service writes",
        "nginx - nginx.service reads",
        "exim - exim.service -",
    ];
    assert_eq!(victims(true, &all), "gateway nginx.service redis.service");
    assert_eq!(victims(false, &all), "gateway");
}

#[test]
fn a_login_loses_only_the_holders_of_locks_and_their_children() {
    for owner in ["login", "ssh.service"] {
        let all = [
            "sshd - OWNER -",
            "bash sshd OWNER writes",
            "vim bash OWNER writes",
            "flock bash OWNER locks",
            "script flock OWNER -",
            "podman script OWNER -",
        ]
        .map(|line| line.replace("OWNER", owner));
        let all = all.each_ref().map(String::as_str);
        assert_eq!(victims(true, &all), "flock script");
        assert_eq!(victims(false, &all), "");
    }
}

#[test]
fn cron_and_runtimes_outlive_their_writers() {
    let all = [
        "cron - cron.service -",
        "dump cron cron.service writes",
        "du cron cron.service reads",
        "dockerd - docker.service locks",
        "plugin dockerd docker.service writes",
        "systemd-journal - journald.service writes",
    ];
    assert_eq!(victims(true, &all), "dump plugin");
}
