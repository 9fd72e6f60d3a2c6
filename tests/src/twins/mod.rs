//! Compares Bramble with ext4. Each program on Bramble has a twin on ext4, and both make the same random calls. All
//! answers and all held locks must agree, except for the differences in [`differences`].

mod calls;
mod differences;
mod episode;
mod execution;
mod process;
mod races;
mod run;

use std::path::PathBuf;
use std::time::{Duration, Instant};

pub use self::episode::DaemonFault;
use self::episode::Episode;
pub use self::execution::serve_twin;
pub use self::races::{OldReads, WriteRace};
use self::run::{Mismatch, TwinRun};

/// The search for a shorter episode ends after this time.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(90);

/// Where the programs run.
pub struct TwinSites<'a> {
    /// The mount of each node.
    pub mounts: Vec<PathBuf>,
    /// A directory on ext4.
    pub ext4: PathBuf,
    /// Ends the daemon of a node, so that another one continues its mount.
    pub end_daemon: &'a dyn Fn(usize, DaemonFault),
    /// A call that takes longer on Bramble counts as waiting.
    pub patience: Duration,
}

impl TwinSites<'_> {
    /// Runs the episode of `seed`.
    ///
    /// # Panics
    /// If Bramble differs from ext4. The message has the shortest episode that still shows a difference.
    pub fn compare(&self, seed: u64) {
        let episode = Episode::random(seed, self.mounts.len());
        if let Err(mismatch) = TwinRun::play(self, &episode, self.patience) {
            eprintln!("BRAMBLE_TEST_SEED={seed}: {}", mismatch.text);
            let (episode, mismatch) = self.shrink(episode, mismatch);
            panic!("BRAMBLE_TEST_SEED={seed}: {}\n{episode}", mismatch.text);
        }
    }

    /// Removes runs of steps, first long ones, as long as the episode fails.
    fn shrink(&self, mut episode: Episode, mut mismatch: Mismatch) -> (Episode, Mismatch) {
        let end = Instant::now() + SHRINK_TIME_MAX;
        episode.steps.truncate(mismatch.step + 1);
        let mut run_steps = episode.steps.len() / 2;
        while run_steps > 0 {
            let mut first = 0;
            while first < episode.steps.len() && Instant::now() < end {
                let mut shorter = episode.clone();
                shorter
                    .steps
                    .drain(first..episode.steps.len().min(first + run_steps));
                match TwinRun::play(self, &shorter, self.patience / 8) {
                    // With less patience, a slow call must not pass for the same failure.
                    Err(found) if found.is_late == mismatch.is_late => (episode, mismatch) = (shorter, found),
                    _ => first += run_steps,
                }
            }
            run_steps /= 2;
        }
        (episode, mismatch)
    }
}
