//! Bramble's commands, the calls of Docker's plugin and the status page, with few and with many volumes.

use super::SiteLab;
use crate::lab::command::{run, wait_for};
use crate::lab::figures::Figures;
use crate::lab::system::START;
use crate::{Error, Result};

pub(super) const COMMANDS_ROW: &str = "commands";

const VOLUME_COUNTS: [u32; 2] = [3, 300];

const HELPERS: &str = r#"plugin() {
    curl -sf --unix-socket /run/docker/plugins/bramble.sock -d "{\"Name\":\"v1\",\"ID\":\"lab\"}" "http://plugin/VolumeDriver.$1" |
        grep -v '"Err":"[^"]'
}"#;

/// In this order, the commands leave the volumes as they were.
const TIMED_COMMANDS: [(&str, &str); 13] = [
    // A finding gives an exit status.
    ("status", "bramble status || [ $? -le 2 ]"),
    ("df", "bramble df"),
    ("volume ls", "bramble volume ls"),
    ("volume create", "bramble volume create new"),
    ("volume snapshot", "bramble volume snapshot v1 timed"),
    ("volume restore", "bramble volume restore v1 timed --yes"),
    ("volume rm", "bramble volume rm new --with-snapshots"),
    ("plugin's List", "plugin List"),
    ("plugin's Get", "plugin Get"),
    ("plugin's Mount", "plugin Mount"),
    ("plugin's Unmount", "plugin Unmount"),
    ("status page", "curl -sf \"http://$IP:7401/\""),
    ("metrics", "curl -sf \"http://$IP:7401/metrics\""),
];

pub(super) fn measure(lab: &SiteLab, figures: &mut Figures) -> Result<()> {
    let nodes = lab.nodes.as_ref();
    let nodes = nodes.ok_or_else(|| Error::Usage("only Bramble has commands".to_owned()))?;
    let host = &lab.hosts.all()[1];
    let prelude = format!("IP={}\n{}\n{HELPERS}", host.ip, nodes.shell_function(host));
    // The daemon serves the plugin on a machine with Docker's directory.
    host.sh("mkdir -p /run/docker")?;
    wait_for("the plugin", START, || {
        Ok(host.sh(&format!("{prelude}\nplugin List")).is_ok())
    })?;
    let mut made = 0;
    for count in VOLUME_COUNTS {
        let fill = format!(
            "{prelude}
             for number in $(seq {} {count}); do
                 bramble volume create v$number
                 cp -a /usr/share/wordpress/*.php {}/volumes/v$number
                 bramble volume snapshot v$number first
             done",
            made + 1,
            host.mount.display()
        );
        lab.without_limits(|| host.sh(&fill))?;
        made = count;
        lab.settle()?;
        for (name, command) in TIMED_COMMANDS {
            let script = format!("{prelude}\ntimed() {{ {command}; }}");
            let name = format!("{name}, {count} volumes");
            lab.add_with_counts(figures, &name, 1, || host.timed_sh_ms(&script))?;
        }
        run(&mut nodes.command(host, &["volume", "rm", "v1@timed"]))?;
    }
    Ok(())
}
