//! The shapes of stacks on home servers, each with the parts that go back.

use bramble_swarm::KnownStack;

use super::*;

/// The tree is at `/c`. Each volume is at `volumes/NAME`.
struct Tree;

const VOLUMES: [&str; 6] = ["html", "db", "db-1", "db-2", "db-old", "share"];

impl TreeFacts for Tree {
    fn has_volume(&self, name: &str) -> bool {
        VOLUMES.contains(&name)
    }

    fn path_of(&self, target: &RestoreTarget) -> PathBuf {
        match target {
            RestoreTarget::Volume(name) => Path::new("volumes").join(name),
            RestoreTarget::Plain(path) => path.into(),
        }
    }

    fn locate(&self, path: &Path) -> Result<Option<RestoreTarget>> {
        let text = path.to_str().unwrap();
        let names: Vec<_> = text.split('/').collect();
        Ok(match names[..] {
            [""] | ["volumes"] => None,
            ["volumes", name, ..] => Some(RestoreTarget::Volume(name.into())),
            _ => Some(RestoreTarget::Plain(text.into())),
        })
    }

    fn follow_links(&self, path: &Path) -> Option<PathBuf> {
        match path.to_str().unwrap() {
            "link-to-disk" => None,
            "link-to-www" => Some("www".into()),
            _ => Some(path.into()),
        }
    }
}

/// Reads `[USER ]SOURCE[:FLAG]`. Without a user, it is a mount of the service `app` of the stack `site`.
fn user(text: &str) -> PathUser {
    let (user_kind, text) = text.split_once(' ').unwrap_or(("service", text));
    let (source, flag) = text.split_once(':').unwrap_or((text, ""));
    let mut mount = DockerMount {
        is_writable: flag != "ro",
        is_in_memory: flag == "tmpfs",
        ..DockerMount::default()
    };
    if source.starts_with('/') {
        mount.source = source.into();
    } else if flag == "unnamed" {
        mount.name = "0f".repeat(32);
    } else {
        mount.name = source.into();
    }
    if ["local", "bramble"].contains(&flag) {
        mount.driver = flag.into();
    }

    let (kind, stack) = match user_kind {
        "service" => (PathUserKind::Service, Some("site")),
        "task" => (PathUserKind::RunningContainer, Some("site")),
        "stopped-task" => (PathUserKind::StoppedContainer, Some("site")),
        "one-off" => (PathUserKind::StoppedContainer, None),
        stack => (PathUserKind::Service, Some(stack)),
    };
    PathUser {
        kind,
        name: "app".into(),
        mount,
        stack: stack.map(String::from),
        service: user_kind.ends_with("task").then(|| "app".into()),
        ..PathUser::default()
    }
}

/// The user `known` stands for a mount that the node remembers.
fn plan_of(mounts: &str) -> String {
    let users = mounts.split(", ").map(user);
    let (known, users): (Vec<_>, _) = users.partition(|user| user.stack.as_deref() == Some("known"));
    let machine = MachinePaths {
        mount: "/c".into(),
        users,
        stacks: vec![KnownStack {
            name: "site".into(),
            mounts: known.into_iter().map(|user| user.mount).collect(),
            ..KnownStack::default()
        }],
        forecast: None,
    };
    let mut machines = [("pi".into(), machine)];
    recall_removed("site", &mut machines);
    let mounts = mounts_of(&machines, &Tree);
    let parts = parts_of("site", &mounts, &Tree).unwrap();

    let name = |target: &RestoreTarget| match target {
        RestoreTarget::Volume(name) => name.clone(),
        RestoreTarget::Plain(path) => format!("/c/{path}"),
    };
    let mut words: Vec<_> = parts.targets.iter().map(name).collect();
    words.extend(
        parts
            .read_only
            .iter()
            .map(|path| format!("stays /c/{}", path.display())),
    );
    let dropped = dropped_paths("site", &machines, &mounts, &Tree);
    words.extend(
        dropped
            .iter()
            .map(|path| format!("dropped /c/{}", path.display())),
    );
    words.extend(parts.writers_above.iter().map(|stack| format!("below {stack}")));
    words.extend(parts.obstacles.iter().map(|obstacle| match obstacle {
        Obstacle::Elsewhere(source) => format!("ELSEWHERE {source}"),
        Obstacle::Inside { whole, .. } => format!("INSIDE {}", name(whole)),
        Obstacle::Divided(path) => format!("DIVIDED /c/{}", path.display()),
        Obstacle::Shared { target, stack } => format!("SHARED {} with {stack}", name(target)),
        Obstacle::Template(source) => format!("TEMPLATE {source}"),
        Obstacle::Ignored { .. } | Obstacle::Unsaved(_) | Obstacle::FormerVolume { .. } => {
            unreachable!("only a backup lacks paths")
        }
    }));
    words.join(", ")
}

#[test]
fn a_stack_goes_back_with_what_it_can_write() {
    for (shape, mounts, plan) in [
        ("a blog in two volumes", "html, db:bramble", "db, html"),
        ("a volume that Docker has not created yet", "new:bramble", "new"),
        (
            "a blog whose image declares a volume",
            "/c/blog/wp-content, task /c/blog/wp-content, task x:unnamed",
            "/c/blog/wp-content",
        ),
        (
            "a cloud with directories inside its directory",
            "/c/cloud, /c/cloud/config, /c/cloud/data:ro, db",
            "db, /c/cloud",
        ),
        (
            "a gallery of the family's photos",
            "/c/gallery, /c/photos:ro, /etc/localtime, cache:tmpfs",
            "/c/gallery, stays /c/photos",
        ),
        (
            "an archive that one service writes and another reads",
            "/c/consume:ro, /c/consume",
            "/c/consume",
        ),
        (
            "a proxy with Docker's socket, whose certificates another stack reads",
            "/c/certs, /c/proxy.yml, /var/run/docker.sock, mail /c/certs:ro",
            "/c/certs, /c/proxy.yml",
        ),
        (
            "a stack that reads those certificates",
            "/c/mail, /c/certs:ro, proxy /c/certs",
            "/c/mail, stays /c/certs",
        ),
        (
            "a monitor that reads the machine",
            "db, /:ro, /proc, /dev/net/tun, /var/lib/docker/volumes, /etc/monitor:ro",
            "db",
        ),
        (
            "a dump by a one-off container",
            "db, one-off /c/dumps, one-off db",
            "db",
        ),
        ("a task of an earlier version", "db, stopped-task db-old", "db"),
        ("a directory behind a link", "/c/link-to-www", "/c/www"),
        (
            "a volume by its path, and a part of it",
            "/c/volumes/html/a, /c/volumes/html",
            "html",
        ),
        (
            "a file manager of another stack above it",
            "/c/blog, files /c",
            "/c/blog, below files",
        ),
        (
            "a volume for each replica, one of which is down",
            "db-{{.Task.Slot}}:bramble, task db-1:bramble, stopped-task db-2:bramble, stopped-task html",
            "db-1, db-2",
        ),
        (
            "a directory for each machine",
            "/c/app/{{.Node.Hostname}}/data, task /c/app/pi/data",
            "/c/app/pi/data",
        ),
        (
            "a removed stack, of which one task still runs",
            "known db:bramble, known /c/html, known /c/photos:ro, task /c/html",
            "db, /c/html, stays /c/photos",
        ),
        (
            "a stack that has lost a container",
            "known db, known html, html",
            "html, dropped /c/volumes/db",
        ),
        (
            "a cloud whose web server and proxy only read what others write",
            "db, html, html:ro, certs:bramble, /c/nc/nginx.conf:ro, /var/run/docker.sock:ro",
            "certs, db, html, stays /c/nc/nginx.conf",
        ),
        (
            "a photo library with a cache of models",
            "/c/im/library, /c/im/pg, models:bramble, /etc/localtime:ro",
            "models, /c/im/library, /c/im/pg",
        ),
        (
            "an archive of documents with a broker, an inbox and an export",
            "db, data:bramble, redis:bramble, /c/pl/export, /c/pl/consume",
            "data, db, redis, /c/pl/consume, /c/pl/export",
        ),
        (
            "a password manager behind its own proxy",
            "/c/vw/data, /c/vw/caddy, /c/vw/Caddyfile:ro, task x:unnamed",
            "/c/vw/caddy, /c/vw/data, stays /c/vw/Caddyfile",
        ),
        (
            "a Git server with the machine's time zone",
            "/c/git/data, /c/git/pg, /etc/timezone:ro, /etc/localtime:ro",
            "/c/git/data, /c/git/pg",
        ),
        (
            "downloaders and sorters behind a VPN, with one library",
            "/c/arr/vpn, /c/arr/sorter, /c/media, /c/media/torrents, /var/run/docker.sock",
            "/c/arr/sorter, /c/arr/vpn, /c/media",
        ),
        (
            "a monitoring server with scripts that it only reads",
            "/c/z/pg, /c/z/export, /c/z/mibs:ro, share:ro, tmp:tmpfs",
            "/c/z/export, /c/z/pg, stays /c/volumes/share, stays /c/z/mibs",
        ),
        (
            "home automation with the machine's bus",
            "/c/ha, /run/dbus:ro",
            "/c/ha",
        ),
        (
            "a VPN server with the kernel's modules",
            "/c/wg, /lib/modules, /usr/lib/modules",
            "/c/wg",
        ),
        (
            "a mail server with single files inside and outside of its directories",
            "db, /c/mc/web, /c/mc/web:ro, /c/mc/web/inc/init.php, /c/mc/php.ini, /c/mc/mysql:ro",
            "db, /c/mc/php.ini, /c/mc/web, stays /c/mc/mysql",
        ),
        (
            "read-only code around writable uploads",
            "/c/app:ro, /c/app/uploads",
            "/c/app/uploads, stays /c/app",
        ),
    ] {
        assert_eq!(plan_of(mounts), plan, "{shape}");
    }
}

#[test]
fn a_stack_that_cannot_go_back_whole_has_an_obstacle() {
    for (shape, mounts, plan) in [
        ("a database in a local volume", "html, pg", "html, ELSEWHERE pg"),
        (
            "a local volume with the name of one of ours",
            "html, task db:local",
            "html, ELSEWHERE db",
        ),
        (
            "a database on another disk",
            "html, /srv/pg",
            "html, ELSEWHERE /srv/pg",
        ),
        (
            "a link to another disk",
            "html, /c/link-to-disk",
            "html, ELSEWHERE /c/link-to-disk",
        ),
        (
            "uploads inside the family's share",
            "db, /c/volumes/share/uploads",
            "db, INSIDE share",
        ),
        (
            "a Git server that keeps keys in the machine's home",
            "/c/git, /home/git/.ssh",
            "/c/git, ELSEWHERE /home/git/.ssh",
        ),
        (
            "a manager of all stacks' directories",
            "/c/manager, /c/stacks, kuma /c/stacks/kuma/data",
            "/c/manager, /c/stacks, SHARED /c/stacks with kuma",
        ),
        ("the whole tree", "db, /c", "db, DIVIDED /c/"),
        (
            "downloads that a second stack sorts",
            "/c/config, /c/media, sorter /c/media/films",
            "/c/config, /c/media, SHARED /c/media with sorter",
        ),
        (
            "a template without any task",
            "html, db-{{.Task.Slot}}:bramble",
            "html, TEMPLATE db-{{.Task.Slot}}",
        ),
    ] {
        assert_eq!(plan_of(mounts), plan, "{shape}");
    }
}
