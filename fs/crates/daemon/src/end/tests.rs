use super::DeviceEnd::*;
use super::EndCause::*;
use super::MountEnd::*;
use super::MountStage::*;
use super::StopRequest::*;
use super::*;
use crate::upkeep::repairs::RepairError;

#[test]
fn each_cause_has_its_exit_status_mount_and_device() {
    let error = || Error(RunError::LeftQuorum("Raft has stopped".into()));
    let worn_out = || {
        Error(RunError::ReplaceDevice(RepairError::ReplaceDevice {
            history: String::new(),
            record: "repairs".into(),
        }))
    };
    let removed = || Removed { is_temporary: false };
    let given_up = || Removed { is_temporary: true };
    #[rustfmt::skip]
    let table = [
        // cause          stage        status, mount,  device,   drops tasks
        (Signal(Stop),    Absent,      (0,  Unmount,   Forget,   true)),
        (Signal(Stop),    Inherited,   (0,  Unmount,   Forget,   true)),
        (Signal(Stop),    Served,      (0,  Unmount,   Forget,   true)),
        (Signal(Stop),    Continuable, (0,  Unmount,   Forget,   true)),
        (Signal(Restart), Absent,      (0,  Unmount,   Forget,   true)),
        (Signal(Restart), Inherited,   (0,  Abandon,   Remember, false)),
        (Signal(Restart), Served,      (0,  Unmount,   Forget,   true)),
        (Signal(Restart), Continuable, (0,  HandOver,  Recheck,  false)),
        (BinaryReplaced, Continuable, (0,  HandOver,  Recheck,  false)),
        (DeviceReady,     Continuable, (0,  HandOver,  Recheck,  false)),
        (Fenced,          Served,      (75, Abort,     Remember, true)),
        (Unmounted,       Served,      (75, Unmount,   Remember, true)),
        (Unmounted,       Continuable, (75, Unmount,   Remember, true)),
        (Damaged,         Absent,      (75, Untouched, Remember, true)),
        (Damaged,         Inherited,   (75, Abandon,   Remember, true)),
        (Damaged,         Served,      (75, Unmount,   Remember, true)),
        (Damaged,         Continuable, (0,  Abandon,   Remember, false)),
        (DeviceFailed,    Inherited,   (75, Abandon,   Remember, true)),
        (DeviceFailed,    Continuable, (0,  Abandon,   Remember, false)),
        (MemoryFull,      Continuable, (1,  Unmount,   Forget,   true)),
        (removed(),       Absent,      (78, Untouched, Remember, false)),
        (removed(),       Continuable, (78, Unmount,   Remember, false)),
        (given_up(),      Served,      (1,  Unmount,   Remember, false)),
        (given_up(),      Continuable, (1,  Abandon,   Remember, false)),
        (worn_out(),      Absent,      (78, Untouched, Remember, false)),
        (worn_out(),      Continuable, (78, Unmount,   Remember, false)),
        (error(),         Absent,      (1,  Untouched, Remember, false)),
        (error(),         Inherited,   (1,  Abandon,   Remember, false)),
        (error(),         Served,      (1,  Unmount,   Remember, false)),
        (error(),         Continuable, (1,  Abandon,   Remember, false)),
    ];
    for (cause, stage, expected) in table {
        let row = format!("{cause:?}, {stage:?}");
        let end = DaemonEnd::decide(cause, stage);
        assert_eq!(
            (end.exit_status(), end.mount, end.device, end.drops_tasks()),
            expected,
            "{row}"
        );
    }
}
