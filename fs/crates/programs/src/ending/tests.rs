use super::*;
use crate::processes::tests::seen;

/// Each line has the name of a process, that of its parent, its owner, and its hold. A `+` marks a fork with its own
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
        process.owner = match row[2] {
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
    let owners = all.iter().filter_map(|process| process.owner.as_ref());
    let whole = owners.filter(|owner| owner.key() != "cron.service" && !hosts_others(owner, &all));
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
    for owner in ["login", "ssh.service"] {
        let all = [
            "sshd - OWNER -",
            "bash sshd OWNER reads",
            "postgres bash OWNER reads",
            "checkpointer+ postgres OWNER reads",
            "walwriter+ postgres OWNER writes",
            "archiver postgres OWNER -",
            "loop& bash OWNER writes",
            "flock bash OWNER locks",
            "script flock OWNER -",
            "podman script OWNER -",
        ]
        .map(|line| line.replace("OWNER", owner));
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
