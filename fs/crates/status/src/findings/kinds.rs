//! The table of all kinds of findings. A macro turns it into [`FindingKind`], and the tests in `generated.rs`
//! write it into the manual and into the files for Prometheus and Zabbix.
//!
//! A row begins with the variant, its published name, and `of` what its subject is. A kind with an alert of
//! its own goes on:
//!
//! - `after`: the seconds for which the finding must last before the alert.
//! - `over`: the message when the alert ends.
//! - `manual`: its description in docs/ALERTS.md.
//! - `monitor`: the summary and the advice in Prometheus and Zabbix.
//! - `zabbix`: the priority, the scope, and the UUIDs of the item and of the trigger.
//!
//! The short rows at the end get the general delay of `alerts/rules.rs`. The conditions of the findings are
//! in the other files of this directory.

use bramble_base::human::DAY_S;
use serde::{Deserialize, Serialize};

/// What the subject of a finding names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubjectKind {
    /// Nothing, or the node that reports it.
    Cluster,
    Node,
    Volume,
    Service,
    /// An address for alerts.
    Address,
}

macro_rules! finding_kinds {
    ($($kind:ident $name:literal of $subject:ident $(
        , after $delay_s:expr, over $over:literal, manual $manual:literal, monitor $summary:literal $advice:literal,
        zabbix $priority:ident $scope:ident $item:literal $trigger:literal
    )?;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum FindingKind { $(#[serde(rename = $name)] $kind,)* }

        impl FindingKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Monitoring systems and the settings for alerts depend on these names, so they never change.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            pub(crate) fn subject(self) -> SubjectKind {
                match self { $(Self::$kind => SubjectKind::$subject,)* }
            }

            /// The delay in seconds and the text for the end, if the kind has an alert of its own.
            pub(crate) fn alert(self) -> Option<(u64, &'static str)> {
                match self { $($(Self::$kind => Some(($delay_s, $over)),)?)* _ => None }
            }
        }

        #[cfg(test)]
        pub(super) const MONITORED: &[super::generated::MonitoredKind] = &[$($(super::generated::MonitoredKind {
            kind: FindingKind::$kind, delay_s: $delay_s, manual: $manual, summary: $summary, advice: $advice,
            priority: stringify!($priority), scope: stringify!($scope), uuids: [$item, $trigger],
        },)?)*];
    };
}

// `{}` stands for the subject. Zabbix knows its item and its trigger by the two UUIDs (version 4), so they never change.
finding_kinds! {
    NoQuorum "no_quorum" of Cluster, after 60, over "The files can be used again on {}.",
        manual "No majority answers, so programs wait. Each node that notices sends one message",
        monitor "No quorum, programs wait" "Are the nodes powered and connected? Run `bramble status`.",
        zabbix HIGH availability "a8cd55940fe74df79be0c0d53ed1b9b3" "c2ecf01d4902466aa0df33148819a9af";
    SecondCluster "second_cluster" of Cluster, after 60, over "The second cluster has stopped.",
        manual "Former nodes run a cluster of their own",
        monitor "Former nodes run a second cluster" "`bramble status` says how to keep one cluster.",
        zabbix HIGH availability "28d8ecd0f0044901872e59acb566a9a2" "c9bf14362c57434f93adc03edc46bf3e";
    NoSpace "no_space" of Cluster, after 60, over "Reservations no longer prevent writes.",
        manual "`df` offers nothing although no device is full, because files have reserved the space",
        monitor "Programs cannot write" "Files have reserved the free space. `bramble df` shows their sizes.",
        zabbix HIGH availability "2af15c9d49f24ef6bcdc55f7355a196e" "cc7a05e50a9a480fae630fc19e5bba84";
    DataUnreachable "data_unreachable" of Cluster, after 60, over "All data can be reached again.",
        manual "All nodes that store a part of the data are away. The others still have a majority",
        monitor "All nodes with a part of the data are away" "`bramble status` names the nodes to start.",
        zabbix HIGH availability "234014b307474acb8855c040fd0ed466" "6c42f66d3be844eabef6f0b24272318d";
    ChangesStuck "changes_stuck" of Node, after 60, over "{} commits its changes again.",
        manual "A node has a majority, but a change has waited there for a minute",
        monitor "{} does not commit its changes" "Programs there wait. Run `bramble status`.",
        zabbix HIGH availability "52cce7ca30b54153b60f10bf1f25ef5d" "c1304c0b95454020982c067226f67267";
    NodeAway "node_away" of Node, after 600, over "{} is back.",
        manual "A node does not answer",
        monitor "{} is away" "Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine.",
        zabbix AVERAGE availability "cc8ef7fe90a041efb3c45c6d0631c3c2" "bd8d2b90e62f4a8a9f270fb392c9e443";
    NodeSlow "node_slow" of Node, after 600, over "{} keeps up with the others again.",
        manual "A node [does not keep up](DIAGNOSIS.md#a-slow-node-or-link), or two nodes do not reach each other",
        monitor "{} does not keep up with the other nodes" "`bramble status` says what to check.",
        zabbix AVERAGE availability "20151fc313204dc0863e498b3b257000" "0bee7ee4f8ed45fc83d25923a09484df";
    LinkDown "link_down" of Node, after 600, over "{} reaches the other nodes again.",
        manual "A node [does not keep up](DIAGNOSIS.md#a-slow-node-or-link), or two nodes do not reach each other",
        monitor "{} does not reach another node" "`bramble status` says what to check.",
        zabbix AVERAGE availability "628878cb06ff4838bbf7b47752e66959" "e1279a7c957b47b4848f260b156eb398";
    NotMounted "not_mounted" of Node, after 600, over "The filesystem is mounted on {} again.",
        manual "A [part that the sites need](OPERATIONS.md#do-the-sites-run) fails",
        monitor "The filesystem is not mounted on {}" "`journalctl -u bramble` on that node says why.",
        zabbix AVERAGE availability "cc2afaba7c6541cf9059ccdc2b89e10a" "1facfcdea17e4016a5088e1aba637fee";
    ContainersCutOff "containers_cut_off" of Node, after 600, over "No program on {} waits for a restart.",
        manual "Containers or other programs have [lost the filesystem](SEMANTICS.md#applications-after-the-end-of-a-mount), \
            and Bramble could not bring them back",
        monitor "Programs on {} cannot use their files" "Restart them. `bramble status` names them.",
        zabbix AVERAGE availability "69b01cb7303e4adb9795210bba3f8f60" "7d671451a1c74424a2eb1283a34ab0b0";
    MountEnded "mount_ended" of Node, after 0, over "{} has kept its mount for ten minutes.",
        manual "A node has [lost its session](SEMANTICS.md#when-a-node-loses-its-session), and has ended the programs that \
            held its files. `status` shows only those that have not returned",
        monitor "{} has lost its session, and has mounted again" "Run `bramble events`. Repeat the jobs that have ended.",
        zabbix WARNING notice "69120975ef9f4e59820fbe266b69aca2" "27d62f2c63f74ce0af13c0dc8c5eab7b";
    VolumeShadowed "volume_shadowed" of Node, after 600, over "No local volume on {} hides the cluster's files.",
        manual "A local volume of Docker has a cluster volume's name, or another directory than its stack file \
            says. Containers may write to the wrong place",
        monitor "A local volume on {} hides a volume of the cluster" "Run `bramble status` on that node.",
        zabbix AVERAGE notice "415faf45154149408cffa52ebe456198" "ccc495e04b204077b4cedad4e9d29fdd";
    DeviceFailed "device_failed" of Node, after 60, over "{} has a working device again.",
        manual "A [device has failed](RECOVERY.md#a-device-that-fails)",
        monitor "The device of {} has failed" "Plug it in again, or replace it with `bramble bootstrap --disk DEVICE`.",
        zabbix AVERAGE availability "5252520ac8284dd1a25052b3d0843a29" "6dd3ee324b8c4e8583e21572ad51718c";
    StoreInMemory "store_in_memory" of Node, after 60, over "The store of {} is on a device now.",
        manual "A store [lies in memory](INSTALL.md#the-overlay-filesystem)",
        monitor "The store of {} lies in memory" "A power cut loses its synced data. Run `bramble status`.",
        zabbix HIGH notice "34863ceaa6d240f7ae91760bdecd47b3" "383f9e32b3b4435691043fc113dcf14b";
    NodeUnstable "node_unstable" of Node, after 0, over "{} was away fewer than three times in the last day.",
        manual "A node had its third [unplanned absence](DIAGNOSIS.md#what-happened) within a day",
        monitor "{} fails again and again" "Check its power supply and its cable. `bramble events` lists the failures.",
        zabbix WARNING availability "c9d9b8227c264af397636aefef33e3db" "1f233d84e4be4309b1c1346bdf627600";
    FilesystemErrors "filesystem_errors" of Node, after 0, over "ext4 has recorded no new errors on {}.",
        manual "ext4 has recorded a new error on a device. This ends with `fsck`, or after 30 days without an \
            error",
        monitor "ext4 has recorded errors on the device of {}" "Run `bramble status`. The device may be failing.",
        zabbix WARNING notice "a17a76cd0edf4adb8315069174b8f8a9" "94df0533ea4a4f7f9403e31b8b629c69";
    LowVoltage "low_voltage" of Node, after 0, over "The voltage of {} has not dropped again.",
        manual "A Pi's [voltage has dropped](HARDWARE.md#checks-of-the-machine)",
        monitor "The voltage of {} was too low" "Use the official power supply, or give the disk a powered hub.",
        zabbix WARNING notice "4b0b0b88d647409d8e0a40d776bbb5e2" "ff97eeef3f92431d8808d8332bd46c12";
    ClockDiffers "clock_differs" of Node, after 600, over "The clock of {} agrees with the others.",
        manual "A [clock is wrong](HARDWARE.md#checks-of-the-machine)",
        monitor "The clock of {} differs from the others" "Check the time with `timedatectl`.",
        zabbix WARNING notice "e59204a04eaf4e4486eac228c0e972a3" "0cd8648dabb94c2c8e896a302bda4ccd";
    DeviceFull "device_full" of Node, after 600, over "The device of {} has enough space again.",
        manual "A device is 85 % full, or will be full within 14 days. A second message follows at 95 %",
        monitor "The device of {} will soon be full" "Run `bramble df` to see what fills it.",
        zabbix WARNING capacity "2aed3d946c834a368e1bddb4c26b1866" "a40569ac66e042038044c0c51279f5bf";
    VolumeFull "volume_full" of Volume, after 600, over "The volume {} needs no more space.",
        manual "A volume has reached 90 % of a limit",
        monitor "Volume {} is nearly full" "Delete files in it, or raise its limit with `bramble volume set`.",
        zabbix WARNING capacity "59e38e9ba3844328a34e8b81c2bd8325" "ace37db48cd84a659b7697df5b95f119";
    SnapshotsGivenUp "snapshots_given_up" of Cluster, after 600, over "The schedules take and keep all their snapshots again.",
        manual "Within 2 days, [a lack of room](VOLUMES.md#when-space-is-short) has cost an undo, or has left a volume \
            less than a day of history. Or a write has failed, because a snapshot stays for its readers",
        monitor "The schedules give up snapshots" "Keep more room on the devices.",
        zabbix WARNING capacity "2b1932e8acdd454f8039778a08525487" "a891739424014dd3b1a88ee68971daa0";
    DamageRepeated "damage_repeated" of Node, after 0, over "The device of {} has had no new damage.",
        manual "A node has repaired damage on a second day within a year. This ends after 30 days without damage",
        monitor "{} has repaired damage again" "Order a new device, and run `bramble scrub --now`.",
        zabbix WARNING notice "fcb2f52920bf4e108551960dc655fe60" "1dd5aa85ec6440b0ab25420f421e3f60";
    DeviceSlow "device_slow" of Node, after 0, over "{} syncs fast enough again.",
        manual "For a day, syncs took three times as long as on the new device, and at least 10 ms. Or, for an \
            hour, five times as long as on the other nodes with data, and at least 50 ms",
        monitor "The device of {} is slow" "Run `bramble top`. If no other program uses the device, order a new one.",
        zabbix WARNING performance "908d5173adf04e73a40b9717db4c8706" "f375f304481d43f8b3adf7f7580306ea";
    DeviceWorn "device_worn" of Node, after 0, over "{} has a new device.",
        manual "An eMMC reports that 90 % of its life is used",
        monitor "The device of {} is worn out" "Order a new device.",
        zabbix WARNING notice "219715e27c56494db50a50501300b1e3" "260a47e8675447e6aa8851b7c191a33f";
    ChunksDamaged "chunks_damaged" of Node, after 600, over "{} has no damaged chunks now.",
        manual "A node has damaged data that it cannot repair",
        monitor "{} cannot repair damaged chunks" "The device is full, or no node that answers has a good copy.",
        zabbix HIGH availability "c5b9c95c61ff49c887e15decc177952e" "824e873743ba4138a8ff594f38dcf7ce";
    FilesDamaged "files_damaged" of Node, after 600, over "{} knows of no damaged files now.",
        manual "No node has a good copy of a small write in the journal",
        monitor "{} has found files without a good copy" "Restore them from a backup. `bramble status` says how to find them.",
        zabbix HIGH availability "a54052a4937048b99e9eba6a5959951c" "992d3bd0b49e48a3a5161abbebd253ae";
    AlertsFailing "alerts_failing" of Address, after DAY_S, over "No message waits for {} now.",
        manual "Messages to another address fail",
        monitor "Alerts do not arrive" "Run `bramble alert test`.",
        zabbix WARNING notice "b70a13577c184cd09fc58f9bb10ad432" "932e69d2ae5749938e0e2b2831a3e21c";
    BackupFailing "backup_failing" of Cluster, after 7200, over "No backup fails now.",
        manual "The last [backup](BACKUP.md) has failed, for one volume or for all",
        monitor "The last backup has failed" "`bramble status` says why. `bramble backup now` tries again.",
        zabbix WARNING notice "0d0ede5be3774be2b732b9b4c3fb6404" "e26c05878bc84b9eb56116ee2477b6d0";
    BackupOverdue "backup_overdue" of Cluster, after 7200, over "No backup is overdue now.",
        manual "A volume has had no backup for 50 hours",
        monitor "A volume has had no backup for two days" "Run `bramble backup now`.",
        zabbix WARNING notice "31209f07a09e4c3cbbb8e90c4139a26f" "d457aaf36dcd4fad8c74ac60206ec198";
    BackupUnproven "backup_unproven" of Cluster, after 7200, over "No trial restore fails or is overdue now.",
        manual "A trial restore or the check of the repository has failed, or no trial has passed for 15 days. Or \
            the repository has an unreadable snapshot, or a backup that is dated before its predecessor. Or it \
            stays locked, or is on a node's own disk",
        monitor "A trial restore has failed, or is overdue" "Run `bramble backup test`.",
        zabbix WARNING notice "d7944784529744339f85e418d6a6a0b2" "17fe40b6dee64811ab0ffa83d1061d99";
    FilesNotSaved "files_not_saved" of Cluster, after DAY_S, over "No files outside of volumes need a backup now.",
        manual "Backups are on, and the runs leave out the files that [belong to no \
            volume](BACKUP.md#files-outside-of-volumes)",
        monitor "Files outside of volumes have no backup" "`bramble status` names them, and says what to do.",
        zabbix WARNING notice "1789f1957dd542a6b6f4300f34e4e405" "a5cb01c08ccd47fdb9dfc67b6ec22ca4";
    DockerDown "docker_down" of Node, after 600, over "Docker works on {} again.",
        manual "A [part that the sites need](OPERATIONS.md#do-the-sites-run) fails",
        monitor "Docker does not work on {}" "Run `systemctl restart docker` there.",
        zabbix AVERAGE availability "ef2c4196d67845a89f7c55f30e7ac1ca" "baa4ad99836f40ef84ed68c48d497591";
    SwarmDown "swarm_down" of Cluster, after 600, over "Swarm has a leader again.",
        manual "A [part that the sites need](OPERATIONS.md#do-the-sites-run) fails",
        monitor "No manager of Swarm works" "Docker must run on most managers.",
        zabbix HIGH availability "4c1a4b16207d470bad35327b24709dce" "9b5c7e638f7d4430bc80881e65b58fcd";
    SwarmDegraded "swarm_degraded" of Cluster, after 600, over "Swarm has recovered a machine or a manager.",
        manual "A [part that the sites need](OPERATIONS.md#do-the-sites-run) fails",
        monitor "Swarm lacks a machine or a manager" "`bramble status` says what to do.",
        zabbix AVERAGE availability "36a684b9ee274f50b6e6fa83c9f289e1" "5dd9c8b80995405691f68f661ecffd28";
    ServiceDown "service_down" of Service, after 60, over "The service {} lacks no replicas now.",
        manual "A service [fails again and again, finds no machine, does not start, has ended, or lacks its \
            files](OPERATIONS.md#do-the-sites-run)",
        monitor "A service lacks replicas" "`bramble status` names it.",
        zabbix HIGH availability "fce585c070f04c3b9a89beba3e8b0d48" "92029ce0425b4421a85aa3aa4e038771";
    DeploymentFailed "deployment_failed" of Service, after 600, over "The last deployment of {} has not failed.",
        manual "Swarm has [paused an update or rolled it back](OPERATIONS.md#do-the-sites-run), or a job has failed",
        monitor "An update of a service or a job has failed" "`bramble status` names it.",
        zabbix WARNING notice "1e0e25dd137b4535807c54d5c2d5581f" "7c462cda327a4a048e5f00064a6e118d";
    VolumeLocal "volume_local" of Service, after 600, over "The service {} keeps no files outside of Bramble now.",
        manual "A service that can move [keeps files outside of Bramble](VOLUMES.md#move-a-local-volume-in)",
        monitor "A service keeps files outside of Bramble" "`bramble status` says how to move them in.",
        zabbix AVERAGE notice "fc9c7f12c2f74e2f93788ad80479f6f9" "56edbb4827994b4e8005a6b41c8e2ef9";
    AddressDown "address_down" of Cluster, after 600, over "The virtual address works again.",
        manual "A [part that the sites need](OPERATIONS.md#do-the-sites-run) fails",
        monitor "The virtual address does not work" "`bramble status` says why.",
        zabbix HIGH availability "f526b2db798941f59ab4fe24e41e31d4" "678935e81eec4e2d9cff122a9f9820e0";
    KeepalivedDown "keepalived_down" of Node, after 600, over "{} can take the virtual address again.",
        manual "A [part that the sites need](OPERATIONS.md#do-the-sites-run) fails",
        monitor "{} cannot take the virtual address" "Run `bramble bootstrap --no-swarm` there.",
        zabbix AVERAGE availability "9e07bc26a1964657a2efdb0501ca0c8d" "91600353e064491aae67404a97ac3861";
    KubernetesFailing "kubernetes_failing" of Node, after 600, over "The service for Kubernetes works on {} again.",
        manual "A node is set up for Kubernetes, but its service does not run, or [cannot move pods](KUBERNETES.md#pull-the-plug)",
        monitor "The service for Kubernetes fails on {}" "`bramble status` says why.",
        zabbix AVERAGE availability "1276102d793343bca912dc57b675943a" "621850006efa49f6b62cf96cf994b820";
    Blackouts "blackouts" of Cluster, after 0, over "There were fewer than three blackouts in the last day.",
        manual "All nodes lost power together for the third time within a day. This replaces `node_unstable`",
        monitor "The nodes lose power together again and again" "Check what they share: socket, power strip and power supply.",
        zabbix AVERAGE availability "04e05d49b4fe4a18a0f2051170f1bfe4" "9d04283f0b70455baff349601bb94a6c";
    NodeJoining "node_joining" of Node;
    NodeCopying "node_copying" of Node;
    NodeDrained "node_drained" of Node;
    NodeLeaving "node_leaving" of Node;
    NodeWarning "node_warning" of Node;
    ServiceStarting "service_starting" of Cluster;
    ServiceUnknown "service_unknown" of Cluster;
    WitnessHandoff "witness_standing_in" of Node;
    TooFewNodes "too_few_nodes" of Cluster;
    VersionDiffers "version_differs" of Node;
}

impl FindingKind {
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Whether the subject is a node. A volume or a service can have the name of a node.
    pub(crate) fn is_about_node(self) -> bool {
        matches!(self.subject(), SubjectKind::Cluster | SubjectKind::Node)
    }
}
