//! The cache of open packs.

use std::sync::Barrier;

use raftstore::disk::{DiskFile, Open};

use super::*;

/// An open of an existing file meets the test twice before it returns.
struct PausingDisk {
    sim: SimDisk,
    meeting: Barrier,
}

impl Disk for PausingDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let pauses = matches!(how, Open::Existing);
        let file = self.sim.open(path, how);
        if pauses {
            self.meeting.wait();
            self.meeting.wait();
        }
        file
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.sim.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.sim.create_dir_all(dir)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.sim.remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.sim.remove_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.sim.rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sim.sync_dir(dir)
    }
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.sim.set_mode(path, mode)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        self.sim.space(path)
    }
}

#[test]
fn a_pack_that_is_removed_during_its_open_does_not_stay_open() {
    let disk = Arc::new(PausingDisk {
        sim: SimDisk::new(),
        meeting: Barrier::new(2),
    });
    let files = PackFiles::new(disk.clone(), PathBuf::from(DIR));
    disk.create_dir_all(Path::new(DIR)).unwrap();
    disk.open(&files.path(1), Open::New).unwrap();

    std::thread::scope(|scope| {
        let reader = scope.spawn(|| files.get(1).is_ok());
        disk.meeting.wait();
        let removed = files.remove(1);
        disk.meeting.wait();

        removed.unwrap();
        assert!(reader.join().unwrap());
    });

    assert!(files.get_open(1).is_none());
}
