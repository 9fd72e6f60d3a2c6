//! Tells from its control group whether a process belongs to a container or to a service of systemd.
//!
//! Such a *unit* has a supervisor that can stop it and start it again as a whole. A process outside of any
//! unit, as in a person's login, can only be killed or reported.

use bramble_base::process::container_id;
use serde::{Deserialize, Serialize};

/// An application that its supervisor can start again as a whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Supervised {
    /// With the container's id.
    Container(String),
    /// With the name of its unit, such as `nginx.service`.
    Service(String),
}

impl Supervised {
    /// The id or the name by which its supervisor knows it.
    pub(crate) fn key(&self) -> &str {
        match self {
            Self::Container(key) | Self::Service(key) => key,
        }
    }

    /// `groups` is the text of `/proc/PID/cgroup`, and `first_groups` that of the machine's first process.
    /// Returns `None` for a person's login, and for a process that no known supervisor has started.
    pub(crate) fn of(groups: &str, first_groups: &str) -> Option<Self> {
        if let Some(id) = container_id(groups) {
            return Some(Self::Container(id.to_owned()));
        }

        // Each line is the process's group in one hierarchy. systemd, the first process, sits in `init.scope`
        // at the root of its own hierarchy. That root is a prefix of the line that matters in `groups`.
        let mut roots = first_groups
            .lines()
            .filter_map(|line| line.strip_suffix("/init.scope"));
        let below = roots.find_map(|root| {
            groups
                .lines()
                .find_map(|line| line.strip_prefix(root)?.strip_prefix('/'))
        });

        // The unit is the first part of the path that is no slice. The search stops at `user.slice`, because
        // a user's own services do not belong to the machine's systemd.
        let mut parts = below?.split('/');
        let unit = parts.find(|part| *part == "user.slice" || !part.ends_with(".slice"))?;
        unit.ends_with(".service").then(|| Self::Service(unit.to_owned()))
    }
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
            ("/system.slice/docker-ID.scope", container),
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
                let groups = format!(
                    "2:name=systemd:/\n{hierarchy}:{root}{}\n",
                    path.replace("ID", &id)
                );
                let first = format!("2:name=systemd:/\n{hierarchy}:{root}/init.scope\n");
                assert_eq!(Supervised::of(&groups, &first), expected, "{groups}");
            }
        }
        assert_eq!(Supervised::of("0::/system.slice/a.service", "0::/"), None);
    }
}
