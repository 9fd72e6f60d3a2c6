#![expect(clippy::disallowed_methods, reason = "imitates /sys and /proc")]

use raftstore::testing::ManualClock;

use super::*;
use crate::document::Urgency;
use crate::testing::{report_of, three};

fn write(machine: &MachineReader, file: &str, text: &str) {
    let path = machine.root.join(file);
    std::fs::create_dir_all(files::parent(&path)).unwrap();
    std::fs::write(path, format!("{text}\n")).unwrap();
}

fn blank_machine() -> (tempfile::TempDir, MachineReader) {
    let dir = tempfile::tempdir().unwrap();
    let machine = MachineReader {
        root: dir.path().into(),
    };
    write(&machine, "run/systemd/system/unit", "");
    (dir, machine)
}

#[test]
fn a_node_with_kubernetes_warns_while_its_service_is_off_or_fails() {
    let (_dir, machine) = blank_machine();
    let warning = || machine.kubernetes_warning().map(|warning| warning.text);
    assert_eq!(warning(), None);
    write(&machine, "etc/bramble/kubernetes.json", "{}");
    assert!(warning().unwrap().contains("does not run"));
    // A service without an account says nothing about the failover.
    write(&machine, "run/bramble-kubernetes/registration", "");
    assert_eq!(warning(), None);
    write(&machine, "run/bramble-kubernetes/failover", "no right");
    assert!(warning().unwrap().ends_with("silent node: no right"));
    write(&machine, "run/bramble-kubernetes/failover", "");
    assert_eq!(warning(), None);
}

#[test]
fn notes_appear_only_in_the_details() {
    let (_dir, machine) = blank_machine();
    let (controllers, host_name) = ("sys/fs/cgroup/cgroup.controllers", "proc/sys/kernel/hostname");
    for (file, text, words, is_noted) in [
        (controllers, "cpu io pids", "cgroup_enable=memory", true),
        (controllers, "cpu memory", "cgroup_enable=memory", false),
        (host_name, "raspberrypi", "host name", true),
        (host_name, "raspberrypi.lan", "host name", true),
        (host_name, "raspberrypi2", "host name", false),
        ("proc/self/other", "", "timedatectl", false),
        ("proc/self/exe", "", "timedatectl", true),
    ] {
        write(&machine, file, text);
        let mut status = three();
        status.cluster.nodes[1].machine = Some(machine.facts(&*ManualClock::at(0)));
        assert_eq!(status.to_text().contains(words), is_noted, "{file}: {text}");
        assert_eq!(
            (status.urgency(), status.summary()),
            (Urgency::Ok, three().summary())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_drop_of_two_seconds_is_recorded_also_by_a_late_sensor() {
    let (_dir, machine) = blank_machine();
    let alarm = "sys/class/hwmon/hwmon1/in0_lcrit_alarm";
    write(&machine, "proc/uptime", "100.52 7.00");
    write(&machine, "sys/class/hwmon/hwmon0/name", "other");
    write(&machine, "sys/class/hwmon/hwmon0/in0_lcrit_alarm", "1");
    tokio::spawn(machine.clone().watch_voltage());
    tokio::time::sleep(VOLTAGE_INTERVAL).await;
    write(&machine, "sys/class/hwmon/hwmon1/name", "rpi_volt");
    tokio::time::sleep(SENSOR_SEARCH_INTERVAL).await;
    assert_eq!(machine.low_voltage_s_ago(), None);

    write(&machine, alarm, "1");
    assert_eq!(machine.low_voltage_s_ago(), Some(0));
    tokio::time::sleep(Duration::from_secs(2)).await;
    write(&machine, alarm, "0");
    write(&machine, "proc/uptime", "400.10 7.00");
    assert_eq!(machine.low_voltage_s_ago(), Some(300));
}

#[test]
fn the_details_name_a_device_that_gets_no_flush() {
    let mut status = three();
    report_of(&mut status, 1).wear.has_write_cache = Some(false);
    assert!(
        status
            .to_text()
            .contains("pi-2: the device reports no write cache")
    );
    assert_eq!(status.urgency(), Urgency::Ok);
}
