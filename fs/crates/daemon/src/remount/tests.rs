use super::*;

#[test]
fn only_the_filesystem_of_a_device_that_is_gone_is_unmounted() {
    const MOUNTS: &str = "\
22 1 179:2 / / rw,noatime - ext4 /dev/mmcblk0p2 rw
23 22 0:20 / /run rw - tmpfs tmpfs rw
24 22 8:1 / /var/lib/bramble rw - ext4 /dev/sda1 rw
25 22 8:17 / /var/lib/other rw - ext4 /dev/sdb1 rw
";
    let store = Path::new("/var/lib/bramble/store");
    let gone = |path: &str, device: &str| gone_mount(MOUNTS, Path::new(path), |found| found != device);
    assert_eq!(
        gone("/var/lib/bramble/store", "8:1"),
        Some("/var/lib/bramble".into())
    );
    assert_eq!(gone("/var/lib/bramble/store", "8:17"), None);
    assert_eq!(gone("/srv/store", "179:2"), None);
    assert_eq!(gone("/run/store", "0:20"), None);
    assert_eq!(gone_mount("", store, |_| false), None);
}

#[test]
fn an_unplugged_device_with_a_space_in_its_mount_point_is_unmounted() {
    let mounts = r"24 22 8:1 / /media/USB\040DISK rw - ext4 /dev/sda1 rw";
    let gone = gone_mount(mounts, Path::new("/media/USB DISK/store"), |_| false);
    assert_eq!(gone.as_deref(), Some("/media/USB DISK"));
}

#[test]
fn fstab_names_the_device_of_the_store() {
    for (source, device) in [
        ("UUID=12-ab", "/dev/disk/by-uuid/12-ab"),
        ("LABEL=\"Stick\"", "/dev/disk/by-label/Stick"),
        ("/dev/sda1", "/dev/sda1"),
    ] {
        let fstab = format!("{source}\t/srv ext4\n\n#/dev/old /srv ext4\n/dev/b /srv/st ext4\n/dev/c / ext4");
        assert_eq!(
            fstab_entry(&fstab, Path::new("/srv/store")),
            Some((device.into(), "/srv".into()))
        );
    }
}

#[test]
fn fstab_can_have_a_space_in_a_label_and_in_a_mount_point() {
    let fstab = "/dev/c / ext4\nLABEL=USB\\040DISK /media/USB\\040DISK ext4";
    let (device, point) = fstab_entry(fstab, Path::new("/media/USB DISK/store")).unwrap();
    assert_eq!(point, "/media/USB DISK");
    assert_eq!(device, Path::new(r"/dev/disk/by-label/USB\x20DISK"));
}

#[test]
fn a_damaged_or_unmounted_disk_is_left_alone_until_it_is_plugged_in_again() {
    let mut remounter = Remounter::default();
    assert!((0..REQUESTS_MAX).all(|_| remounter.take_request(1)));
    assert!(!remounter.take_request(1));
    assert!(remounter.take_request(2));
    remounter.note_mounted(2);
    assert!(!remounter.take_request(2));
    assert!(remounter.take_request(3));
}
