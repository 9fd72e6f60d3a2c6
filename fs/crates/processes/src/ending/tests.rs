use super::*;
use crate::processes::tests::seen;

/// Each line has the name of a process, that of its parent, its unit, and its hold. A `+` marks a fork with its own
/// session, and a `&` a fork that is a job of a shell.
fn killed(lines: &[&str]) -> String {
    let rows = Vec::from_iter(lines.iter().map(|line| Vec::from_iter(line.split(' '))));
    let id_of = |name| {
        rows.iter()
            .position(|row| row[0] == name)
            .map_or(1, |index| index as u32 + 2)
    };
    let all = Vec::from_iter(rows.iter().map(|row| {
        let mut process = seen(id_of(row[0]), "", true);
        (process.stat.name, process.stat.parent_id) = (row[0].into(), id_of(row[1]));
        process.executable = row[0].into();
        process.stat.is_fork = row[0].ends_with(['+', '&']);
        if row[0].ends_with('&') {
            process.stat.session_id = id_of(row[1]);
        }
        process.unit = match row[2] {
            "login" => None,
            unit if unit.ends_with(".service") => Some(Supervised::Service(unit.into())),
            id => Some(Supervised::Container(id.into())),
        };
        process.hold = match row[3] {
            "reads" => Some(Hold::Reader),
            "writes" => Some(Hold::Writer),
            "locks" => Some(Hold::Lock),
            _ => None,
        };
        process.is_stale_writer = process.hold > Some(Hold::Reader);
        process
    }));
    let units = all.iter().filter_map(|process| process.unit.as_ref());
    let whole = units.filter(|unit| unit.key() != "cron.service" && !hosts_others(unit, &all));
    let describe = |writer: StaleWriter<'_>| match writer.service {
        Some(service) => service.key().to_owned(),
        None => Vec::from_iter(writer.processes.iter().map(|process| &*process.stat.name)).join(" "),
    };
    Vec::from_iter(stale_writers(&all, &whole.collect()).into_iter().map(describe)).join(", ")
}

#[test]
fn a_service_ends_whole_but_only_if_it_writes() {
    let all = [
        "httpd - web writes",
        "redis - redis.service -",
        "saver redis redis.service writes",
        "nginx - nginx.service reads",
        "exim - exim.service -",
    ];
    assert_eq!(killed(&all), "redis.service");
}

#[test]
fn a_login_loses_its_writers_with_their_forks_and_its_lockers_with_their_children() {
    for unit in ["login", "ssh.service"] {
        let all = [
            "sshd - UNIT -",
            "bash sshd UNIT reads",
            "postgres bash UNIT reads",
            "checkpointer+ postgres UNIT reads",
            "walwriter+ postgres UNIT writes",
            "archiver postgres UNIT -",
            "loop& bash UNIT writes",
            "flock bash UNIT locks",
            "script flock UNIT -",
            "podman script UNIT -",
        ]
        .map(|line| line.replace("UNIT", unit));
        assert_eq!(
            killed(&all.each_ref().map(String::as_str)),
            "postgres checkpointer+ walwriter+, loop&, flock script"
        );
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
    assert_eq!(killed(&all), "dump, plugin");
}
