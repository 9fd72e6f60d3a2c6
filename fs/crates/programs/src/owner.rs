//! Tells from its control group whether a process belongs to a container or to a service.

use serde::{Deserialize, Serialize};

const CONTAINER_ID_CHARS: usize = 64;

/// A program that its supervisor can start again as a whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Supervised {
    /// With its id.
    Container(String),
    /// With the name of its unit.
    Service(String),
}

impl Supervised {
    pub(crate) fn key(&self) -> &str {
        match self {
            Self::Container(key) | Self::Service(key) => key,
        }
    }

    /// `groups` is the text of `/proc/PID/cgroup`, and `first_groups` that of the machine's first process.
    /// Returns `None` for a person's login, and for a process that no known supervisor has started.
    pub(crate) fn of(groups: &str, first_groups: &str) -> Option<Self> {
        let paths = groups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
        // The innermost container counts.
        if let Some(id) = paths.flat_map(|path| path.rsplit('/')).find_map(container_id) {
            return Some(Self::Container(id.to_owned()));
        }
        let root = systemd_path(first_groups)?.strip_suffix("/init.scope")?;
        let mut parts = systemd_path(groups)?
            .strip_prefix(root)?
            .strip_prefix('/')?
            .split('/');
        let unit = parts.find(|part| *part == "user.slice" || !part.ends_with(".slice"))?;
        unit.ends_with(".service").then(|| Self::Service(unit.to_owned()))
    }
}

/// Each runtime puts the id into the name of a group: `ID`, `docker-ID.scope`, `libpod-ID`, `cri-containerd-ID.scope`.
fn container_id(group: &str) -> Option<&str> {
    let id = group.trim_end_matches(".scope").rsplit('-').next()?;
    let is_id = id.len() == CONTAINER_ID_CHARS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    // Podman's monitor runs outside of the container.
    (is_id && !group.contains("conmon")).then_some(id)
}

fn systemd_path(groups: &str) -> Option<&str> {
    let path_after = |mark| groups.lines().find_map(|line| Some(line.split_once(mark)?.1));
    path_after(":name=systemd:").or_else(|| path_after("0::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_name_containers_and_services() {
        let id = "0123abcd".repeat(8);
        let container = Some(Supervised::Container(id.clone()));
        let service = |unit: &str| Some(Supervised::Service(unit.into()));
        for (path, expected) in [
            ("/system.slice/docker-ID.scope", container.clone()),
            ("/docker/ID", container.clone()),
            ("/system.slice/web.service/libpod-payload-ID", container.clone()),
            ("/machine.slice/libpod-ID.scope/container", container),
            ("/machine.slice/libpod-conmon-ID.scope", None),
            ("/system.slice/nginx.service", service("nginx.service")),
            (
                "/system.slice/system-db.slice/db@15.service/x",
                service("db@15.service"),
            ),
            ("/user.slice/user-1000.slice/session-3.scope", None),
            (
                "/user.slice/user-1000.slice/user@1000.service/app.slice/a.service",
                None,
            ),
            ("/lxc.payload.guest/system.slice/nginx.service", None),
            ("/init.scope", None),
        ] {
            for (hierarchy, root) in [("0:", ""), ("1:name=systemd", "/machine")] {
                let groups = format!("3:cpu:/\n{hierarchy}:{root}{}\n", path.replace("ID", &id));
                let first = format!("{hierarchy}:{root}/init.scope\n");
                assert_eq!(Supervised::of(&groups, &first), expected, "{groups}");
            }
        }
        assert_eq!(Supervised::of("0::/system.slice/a.service", "0::/"), None);
    }
}
