//! Reads processor times from /proc.

use std::path::Path;

use crate::clock::{Clock as _, SystemClock};
use crate::report::ProcessorUse;
use crate::{Error, Result, files};

const TICKS_PER_SECOND: f64 = 100.0;

/// The counters now. Only the difference of two readings has a meaning.
pub fn read() -> Result<ProcessorUse> {
    let own = cpu_seconds(&files::read(Path::new("/proc/self/stat"))?);
    let machine = busy_seconds(
        &files::read(Path::new("/proc/stat"))?,
        SystemClock.now().as_secs_f64(),
    );
    let unreadable = || Error::Usage("cannot read the processor times in /proc".to_owned());
    let (benchmark_seconds, machine_seconds) = own.zip(machine).ok_or_else(unreadable)?;
    Ok(ProcessorUse {
        benchmark_seconds,
        machine_seconds,
    })
}

/// The time used since an earlier reading.
pub fn since(before: ProcessorUse) -> Result<ProcessorUse> {
    let now = read()?;
    Ok(ProcessorUse {
        benchmark_seconds: now.benchmark_seconds - before.benchmark_seconds,
        machine_seconds: (now.machine_seconds - before.machine_seconds).max(0.0),
    })
}

/// Subtracts the idle time in `/proc/stat` from the time of all processors. The kernel measures idle time, but it
/// only samples the other times there.
fn busy_seconds(stat: &str, now_seconds: f64) -> Option<f64> {
    let mut lines = stat.lines().filter(|line| line.starts_with("cpu"));
    // The first line has the sums. Its fourth and fifth numbers are `idle` and `iowait`.
    let mut ticks = lines
        .next()?
        .split_whitespace()
        .skip(4)
        .map_while(|field| field.parse::<f64>().ok());
    let idle_seconds = (ticks.next()? + ticks.next()?) / TICKS_PER_SECOND;
    Some(lines.count() as f64 * now_seconds - idle_seconds)
}

/// Reads the processor time of a process and of its exited children from `/proc/PID/stat`.
pub fn cpu_seconds(stat: &str) -> Option<f64> {
    // The name is in brackets and can contain any character. After it, fields 12 to 15 are the four times.
    let fields: Vec<_> = stat.rsplit(')').next()?.split_whitespace().collect();
    let ticks: u64 = fields
        .get(11..15)?
        .iter()
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    Some(ticks as f64 / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_process_includes_its_children() {
        let stat = "77 (a ) b) S 1 77 77 0 -1 4194560 100 0 0 0 250 50 7 3 20 0 4 0 1 2 3";
        assert_eq!(cpu_seconds(stat), Some(3.1));
        assert_eq!(cpu_seconds("garbage"), None);
    }

    #[test]
    fn a_processor_that_waits_for_a_device_is_not_busy() {
        let stat = "cpu  1 2 3 1200 300 4 5 0\ncpu0 1\ncpu1 1\nintr 9\n";
        assert_eq!(busy_seconds(stat, 10.0), Some(5.0));
        assert_eq!(busy_seconds("cpu 1 2", 10.0), None);
    }
}
